"""The program that `--hosts` runs on each host, for as long as its SSH connection lasts.

    bootstrap   arrives over SSH as source code, installs the software, and becomes the agent
    __main__    the agent: checks the host, creates keys, and starts the device processes
    _copies     the run's own copy of the experiment's files
    _output     finds the warnings of a process, and the last exception of its script
    messages    the requests of the launcher (`comlad_deploy.hosts`), and the replies

The agent trusts the launcher, but the launcher does not trust the agent.
"""
