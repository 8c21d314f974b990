"""`--hosts`: run the server on this machine, and start the devices on other hosts over SSH.

    _run          the course of a run; read it first
    _destination  parses the option
    _plan         the devices of each host, and their needs
    _files        selects the experiment's files, and rewrites their paths
    _listed_files the files in `devices.files`
    _imports      the modules that those files import
    _packages     selects and downloads comlad's dependencies
    _bundles      packs comlad, its dependencies and the files
    _authority    the certificates of one run
    _setup        installs the software on a host, checks it, and certifies its keys
    _route        a direct connection to the server, or a tunnel
    _host         runs the setup and the processes of one host, and reconnects
    _processes    the state of a host's processes, and their restarts
    _reports      the warnings and failures that hosts report
    _connection   one SSH connection
    _openssh      the options and the environment of ssh
    _log          the log files
    _supervision  decides when the server starts, and when a run cannot continue

`comlad_deploy.agent` is the program on the hosts. Hosts are untrusted, so these rules hold:

- A host gets only the code and files that its devices need. It never gets the CA's key, this
  process's environment, or the use of an SSH agent or of the user's forwarded ports.
- A host's replies only select among this package's own values, and among the released versions of
  comlad's dependencies. They never become paths or options.
- A host's text is sanitized, and its size and rate are limited.
- No host waits for a different host, and the server decides which devices the run needs.
- Every wait for a host has a limit, and its reports can end a run only if that needs its devices.
"""
