#
# Each device has its own data in a private volume, and the server has held-out samples. To use
# your own data, replace these volumes with directories that contain samples.csv and held-out.csv.
# The report container has no network access. It reads all the data, to compare the joint model
# with each device's local-only model.
