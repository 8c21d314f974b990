#!/usr/bin/env bash
# Install a Python for a different platform on x86-64 Debian or Ubuntu. `.ci/run release` installs
# the system packages, and then runs this script.
#
#   tests/integration/platforms/install.sh arm64      ARM64 Linux, emulated by QEMU
#   tests/integration/platforms/install.sh windows    a virtual environment of x64 Windows, under Wine
#
# The result is the program .venv-PLATFORM/python, which imports comlad from this clone.
set -euo pipefail
cd "$(dirname "$0")/../../.."

version=$(cat .python-version)
root=$PWD/.venv-${1-}

main() {
  case ${1-} in
    arm64) install_arm64 ;;
    windows) install_windows ;;
    *) fail "usage: $0 arm64|windows" ;;
  esac
}

install_arm64() {
  require micromamba uv qemu-aarch64
  install_interpreter linux-aarch64
  install_packages aarch64-manylinux_2_34 "$root/base/lib/python$version/site-packages"

  # Python takes sys.executable from the name that -0 sets, so its children are emulated too.
  write_program "$root/base/bin/emulated" <<END
unset OPENBLAS_CORETYPE # names the kernels of an x86-64 CPU
exec qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu \\
  -0 "$root/base/bin/emulated" "$root/base/bin/python$version" "\$@"
END
  ln --symbolic base/bin/emulated "$root/python"
}

install_windows() {
  require micromamba uv wine ld
  install_interpreter win-64
  add_random_generator
  # Wine 8 lacks the functions behind WMI and CopyFile2. Python has a fallback for each.
  rm "$root/base/DLLs/_wmi.pyd"
  echo "import _winapi; del _winapi.CopyFile2" >"$root/base/Lib/sitecustomize.py"

  # These parts of Wine would open windows, or slow down every access to a file.
  local unused=mountmgr.sys,mscoree,mshtml,winedbg.exe,winemenubuilder.exe
  # Wine maps / to Z:. This PATH is that of an activated virtual environment. conda-forge's Python
  # brings Microsoft's C runtime, which is more complete than Wine's.
  write_program "$root/wine" <<END
export WINEPREFIX="$root/prefix"
export WINEDEBUG=-all
export WINEPATH="Z:$root/venv/Scripts;Z:$root/base;Z:$root/base/Library/bin"
export WINEDLLOVERRIDES="ucrtbase=native,builtin;$unused="
# Under Wine 8, Python cannot start if its output is a regular file.
exec wine "\$@" > >(cat) 2> >(cat >&2)
END
  write_program "$root/python" <<END
exec "$root/wine" "$root/venv/Scripts/python.exe" "\$@"
END

  trap 'WINEPREFIX=$root/prefix wineserver --wait' EXIT
  "$root/wine" winecfg -v win10
  "$root/wine" "$root/base/python.exe" -m venv --without-pip "Z:$root/venv"
  install_packages x86_64-pc-windows-msvc "$root/venv/Lib/site-packages" \
    distlib pytest pytest-timeout
  write_launchers
}

# Usage: install_interpreter CONDA_PLATFORM. The variables describe the emulated system.
install_interpreter() {
  rm -rf "$root"
  CONDA_OVERRIDE_GLIBC=2.34 CONDA_OVERRIDE_WIN=10 MAMBA_ADD_PIP_AS_PYTHON_DEPENDENCY=false \
    micromamba create --quiet --yes --no-pyc --override-channels --channel conda-forge \
    --platform "$1" --prefix "$root/base" "python=$version"
}

# Usage: install_packages UV_PLATFORM DIRECTORY [PACKAGE...]. An emulated pip would take minutes.
install_packages() {
  uv pip install --quiet --python "$(command -v python)" --python-version "$version" \
    --python-platform "$1" --target "$2" --constraints constraints.txt --editable ".[lab]" "${@:3}"
}

# Write comlad.exe and the other commands as pip does. uv has written them for Linux.
write_launchers() {
  "$root/python" -c '
import sysconfig
from importlib.metadata import distribution
from distlib.scripts import ScriptMaker

maker = ScriptMaker(None, sysconfig.get_path("scripts"))
maker.variants = {""}
for command in distribution("comlad").entry_points:
    maker.make(f"{command.name} = {command.value}")
'
}

# The wheel of cryptography imports ProcessPrng, which Wine 8 lacks. Link a DLL that has no code,
# and forwards this function to RtlGenRandom.
add_random_generator() {
  local name=$root/base/bcryptprimitives
  printf '%s\n' "LIBRARY bcryptprimitives.dll" EXPORTS \
    "ProcessPrng = advapi32.SystemFunction036" >"$name.def"
  as -o "$name.o" <<<ret
  objcopy --output-target pe-x86-64 "$name.o"
  ld -m i386pep --shared --entry 0 --output "$name.dll" "$name.def" "$name.o"
}

# Save the standard input as a shell script.
write_program() {
  { echo '#!/bin/bash' && cat; } >"$1"
  chmod +x "$1"
}

require() {
  local program
  for program in "$@"; do
    command -v "$program" >/dev/null ||
      fail "$program is missing; install micromamba, and run .ci/run release as root"
  done
}

fail() {
  echo "$1" >&2
  exit 2
}

main "$@"
