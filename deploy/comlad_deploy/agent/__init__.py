"""The program that `--hosts` runs on each host, for as long as its SSH connection lasts.

`bootstrap.py` arrives over SSH as source code, installs the software, and becomes the agent. The
agent checks the host, creates keys, and starts the device processes.

The agent trusts the launcher (`comlad_deploy.hosts`), but the launcher does not trust the agent.
"""
