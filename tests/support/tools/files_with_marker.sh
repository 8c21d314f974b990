#!/bin/sh
# List the test files that can have a marker. Without this list, each worker of pytest would import
# all test files, which takes about 20 s on a slow core.
#
#   pytest -m docker $(tests/support/tools/files_with_marker.sh docker)
#
# The argument is a regular expression, such as 'torch|examples'.
files=$(grep -Erl --include='*.py' "mark\.($1)" tests | sort)

# A shared module can give its marker to the tests of any file.
if echo "$files" | grep -qv '/test_[^/]*$'; then
  echo tests
else
  echo "$files"
fi
