"""Reports what happens in the background, where no caller could catch an error."""

import logging
import math
import time

from ._errors import MangroveError

REPEAT_INTERVAL = 60.0

logger = logging.getLogger("mangrove")


class Health:
    """The last error of a task that keeps retrying. It logs a lasting failure once a minute."""

    def __init__(self, subject: str) -> None:
        self.error: MangroveError | None = None
        self._subject = subject
        self._logged_at = -math.inf

    def fail(self, error: MangroveError) -> None:
        if type(error) is not type(self.error) or time.monotonic() - self._logged_at > REPEAT_INTERVAL:
            self._logged_at = time.monotonic()
            logger.warning("%s has failed: %s", self._subject, error)
        self.error = error

    def recover(self) -> None:
        if self.error:
            logger.info("%s works again.", self._subject)
        self.error = None
