"""The program that `comlad.join` starts. The script passes all settings through its channel."""

from comlad_device.cli import main_for_parent

if __name__ == "__main__":
    main_for_parent()
