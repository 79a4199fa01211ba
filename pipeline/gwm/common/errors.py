"""Errors that a user can act on: one clear sentence, no traceback."""

DONE, FAILED, PARTIAL, INTERRUPTED = 0, 1, 2, 130


class GwmError(Exception):
    """A sentence that says what is wrong and what to do; the command line prints it and exits with 1."""


class BadUrlError(GwmError):
    """A URL that no storage can open; in a list, it costs only its own row."""


class UnitError(Exception):
    """This unit cannot be done (a broken video, an unreadable image): it goes to quarantine and the job goes on."""

    attempts: int = 1
    """How often the unit was tried."""
    is_passing: bool = False
    """Whether a rerun will do it: it does not go to quarantine."""


class NothingToDoError(UnitError):
    """This unit is sound, and has nothing to compute: a clip without motion, an archive without images."""
