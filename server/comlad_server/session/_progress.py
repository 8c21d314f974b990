"""Decide when a run ends: after its last round, by early stopping, or with an error."""

from comlad.errors import RoundError
from comlad_server.session._round import RoundRunner
from comlad_server.session._selection_observer import SelectionObserver
from comlad_server.session._verdict_observer import VerdictObserver


class Progress:
    """Tells an engine whether another round follows, and keeps the error that has ended the run."""

    def __init__(
        self,
        configured_rounds: int,
        *,
        runner: RoundRunner,
        selector: SelectionObserver,
        verdict: VerdictObserver,
    ) -> None:
        self._configured_rounds = configured_rounds
        self._runner = runner
        self._selector = selector
        self._verdict = verdict
        self._failure: RoundError | None = None
        self._is_resumable = True

    @property
    def rounds(self) -> int:
        """T, plus any rounds that hooks have added."""
        hook_rounds = [hook.rounds for hook in self._runner.hooks]
        return max([self._configured_rounds, *hook_rounds])

    @property
    def is_over(self) -> bool:
        """True if the run has failed, has stopped early, or has closed all its rounds."""
        has_failed = self._failure is not None or self._verdict.has_diverged_on_devices
        return has_failed or self._runner.state.round >= self.rounds or self.stops_early

    @property
    def stops_early(self) -> bool:
        """True if early stopping ends the run before its last round."""
        return self._selector.selection.should_stop and self._runner.state.round < self.rounds

    @property
    def failure(self) -> RoundError | None:
        """The reason why the run ended early, if it has."""
        return self._failure

    @property
    def is_resumable(self) -> bool:
        """False once the model has diverged, or an evaluation has failed."""
        return self._is_resumable

    def fail(self, error: RoundError) -> None:
        """End the run because of an error that does not prevent a resume."""
        self._failure = error

    def fail_permanently(self, error: RoundError) -> None:
        """End the run because of an error that a resumed run would repeat."""
        self._failure = error
        self._is_resumable = False
