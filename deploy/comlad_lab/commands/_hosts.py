"""Commands for servers and devices on several hosts: keys, compose, kubernetes and watch."""

import os
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from pathlib import Path

from comlad.errors import ConfigError


def add_keys(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "keys",
        help="create TLS keys for a server and devices on several hosts",
        description="Create a certificate authority and keys for the server, each device and the "
        "watcher, each in its own directory, to be copied to its host. A second call creates only "
        "missing keys. Or revoke keys.",
    )
    add = parser.add_argument
    add("directory", type=Path, metavar="DIR", help="directory for the keys")
    text = "number of devices; needed to create keys"
    add("--devices", type=int, metavar="N", help=text)
    text = "devices on one host that share a key, such as 0-4; may be repeated"
    add("--group", action="append", default=[], metavar="I-J", help=text)
    text = "days of validity (default: %(default)s)"
    add("--days", type=int, default=365, metavar="D", help=text)
    text = "replace existing keys too, but not the authority's"
    add("--renew", action="store_true", help=text)
    text = (
        "revoke the keys of these devices, such as 3 or 0,4-6, or of the watcher; with --devices "
        "they get new ones"
    )
    add("--revoke", metavar="I[,J-K]|watcher", help=text)
    add("--json", action="store_true", help="print the list of keys as JSON")
    parser.set_defaults(run=_keys)


def _keys(options: Namespace) -> None:
    from comlad_deploy import keys

    directory, issued = options.directory, []
    if options.revoke is not None:
        keys.revoke_keys(directory, options.revoke)
    elif options.devices is None:
        raise ConfigError("--devices is missing: must be the number of devices")
    if options.devices is not None:
        issued = keys.make_keys(
            directory, options.devices, options.group, days=options.days, renew=options.renew
        )
    show = keys.keys_as_json if options.json else keys.describe_keys
    print(show(directory, issued, keys.list_revoked_keys(directory)))


def add_compose(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "compose",
        help="write a Docker Compose file for a server and N devices",
        description="Write a Docker Compose file with containers for the server, N devices, the "
        "keys and the report. It needs the other files of deploy/compose.",
    )
    add = parser.add_argument
    add("--devices", type=int, required=True, metavar="N", help="number of devices")
    text = 'give each device a volume with data of its own, for experiments with data = "devices"'
    add("--own-data", action="store_true", help=text)
    text = "file to write (default: stdout)"
    add("--out", type=Path, metavar="FILE", help=text)
    parser.set_defaults(run=_compose)


def _compose(options: Namespace) -> None:
    from comlad_deploy.compose import compose_file
    from comlad_deploy.files import write_text

    text = compose_file(options.devices, options.own_data)
    if options.out is None:
        print(text, end="")
    else:
        write_text(options.out, text)


def add_kubernetes(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "kubernetes",
        help="write Kubernetes manifests for a server and N devices",
        description="Write a directory with the manifests of a server and a pod for each device, "
        "and with the experiment and its files. Prints the commands that start the run.",
    )
    add = parser.add_argument
    text = "number of devices; a quorum remains the same fraction (default: as in the experiment)"
    add("--devices", type=int, metavar="N", help=text)
    text = "number of Byzantine devices among them (default: as in the experiment)"
    add("--byzantine", type=int, metavar="B", help=text)
    text = "the experiment file (default: Com-LAD on the digits, with ten honest devices)"
    add("--experiment", type=Path, metavar="FILE", help=text)
    text = "change a key of the experiment; may be repeated"
    add("--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help=text)
    text = "namespace of the run (default: %(default)s)"
    add("--namespace", default="comlad", metavar="NAME", help=text)
    add("--image", metavar="NAME:TAG", help="image of all pods (default: comlad:VERSION)")
    text = "the devices' own samples on the volume comlad-data, such as 'device-{device}.csv'"
    add("--data", metavar="DATA", help=text)
    text = "a file that the experiment needs and does not name, such as a module; may be repeated"
    add("--file", type=Path, action="append", default=[], metavar="FILE", help=text)
    text = "directory to write (default: %(default)s)"
    add("--out", type=Path, default=Path("kubernetes"), metavar="DIR", help=text)
    parser.set_defaults(run=_kubernetes)


def _kubernetes(options: Namespace) -> None:
    from comlad_deploy.kubernetes import Deployment, sized_experiment, write_manifests

    experiment = sized_experiment(
        options.experiment, options.devices, options.byzantine, options.set
    )
    deployment = Deployment(
        experiment, options.namespace, options.image, options.data, options.file
    )
    print(write_manifests(deployment, options.out))


def add_watch(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "watch",
        help="show the progress, traffic and devices of a running server",
        description="Show the status of a running server until the run ends. Reconnects if the "
        "connection is lost.",
    )
    add = parser.add_argument
    add("server", metavar="HOST:PORT", help="the server's address")
    text = "directory of the watcher's key, or of all keys that comlad keys created"
    add("--keys", type=Path, metavar="DIR", help=text)
    add("--insecure", action="store_true", help="connect to another machine without TLS")
    text = "show one status and exit; exit status 1 if there is no answer within 5 seconds"
    add("--once", action="store_true", help=text)
    add("--json", action="store_true", help="print each status as a JSON object")
    parser.set_defaults(run=_watch)


def _watch(options: Namespace) -> None:
    # gRPC would log every attempt to connect; it reads this when it is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from comlad_lab.view.watch import watch

    watch(
        options.server,
        options.keys,
        insecure=options.insecure,
        once=options.once,
        as_json=options.json,
    )
