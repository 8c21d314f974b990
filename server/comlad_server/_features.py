"""Create the hooks that features need only in a networked run. No other module names them."""

from collections.abc import Iterator

from comlad.audit import Auditor
from comlad.experiment import Experiment
from comlad.session import Session
from comlad_server._audits import AuditEnforcement
from comlad_server._connections import Connections
from comlad_server._hooks import ServerHook
from comlad_server._peers import Peers
from comlad_server._privacy import RequireNoise, SentRounds
from comlad_server.result_files import Results


def server_hooks(
    experiment: Experiment,
    session: Session,
    connections: Connections,
    results: Results,
    peers: Peers,
) -> Iterator[ServerHook]:
    """Yield the hooks that follow the session's own hooks."""
    for hook in session.hooks:
        if isinstance(hook, Auditor):
            yield AuditEnforcement(hook, connections, results.directory, peers)

    privacy = experiment.privacy
    if privacy is not None:
        yield RequireNoise()
        if privacy.is_protected:
            yield SentRounds(privacy, experiment.rounds, results)
