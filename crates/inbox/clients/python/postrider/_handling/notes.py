"""What a consumer writes about an attempt outside the handler's transaction."""

from .._database import errors, sql
from .._deadlines.calls import Calls
from .._model import Inbox, is_text
from .job import Job
from .result import Result


class Notes:
    def __init__(self, inbox: Inbox, calls: Calls) -> None:
        self._inbox = inbox
        self._calls = calls

    async def start(self, job: Job, claim: sql.Claim, alone: bool) -> Result | None:
        """Makes the attempt count even if the process dies. Returns a result if the handler must not run."""
        await self.set_baseline(job)
        answer = await self._calls.call(sql.start_in_order(claim, alone), is_impatient=True)
        match str(answer).split(" ", 1):
            case ["defer", *_]:
                return Result("behind")
            case ["alone", *_]:
                return Result("suspect")
            case ["exhausted", text]:
                return Result("crashed", text)
            case ["start", *_]:
                job.noted = True
        return None

    async def cancel(self, job: Job) -> None:
        if job.noted:
            await self._calls.call(sql.cancel_attempt(self._inbox, job.message))
            job.noted = False

    async def set_baseline(self, job: Job) -> None:
        """Keeps the next number from becoming the aggregate's baseline, which would make this one stale."""
        aggregate, seq = job.sequence or (None, None)
        if seq is None or job.has_baseline or self._inbox.start_at_one:
            return
        ids = (job.message.id if is_text(job.message.id) else None, None)
        try:
            statements = [sql.set_baseline(self._inbox, it, aggregate, seq) for it in ids]
            await self._calls.call(*statements, is_impatient=True)
        except Exception as error:
            if not errors.is_unrepresentable(error):
                raise
        job.has_baseline = True
