"""Moments in the history of a store, as people write them: a revision, or a time."""

import re
from datetime import datetime, time, timedelta, tzinfo
from typing import Final

from protocol.durations import SECOND_NS, UNITS_NS, duration_ns

Moment = int | datetime
"""A revision or a time. A `datetime` without a time zone is local time."""

_WORDS: Final = "s sec second seconds m min minute minutes h hour hours d day days w week weeks"
_UNITS_NS: Final = {word: UNITS_NS[word[0]] for word in _WORDS.split()}
_DATE: Final = r"\d{4}-\d\d-\d\d"
_TIME: Final = r"\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)? ?(?:Z|[+-]\d\d(?::?[0-5]\d)?)?"
_AMOUNT: Final = r"(\d+(?:\.\d+)?) *([a-z]+) *"


def parse_moment(text: str, now: datetime | None = None, zone: tzinfo | None = None) -> Moment:
    """Return the revision or the time in `text`. A time of day alone is its latest occurrence up to `now`.

    A time without a zone is in `zone`, or else in that of this machine.

    >>> now = datetime.fromisoformat("2030-05-02 12:00Z")
    >>> parse_moment("42"), str(parse_moment("1h 30 minutes ago", now)), str(parse_moment("14:05Z", now))
    (42, '2030-05-02 10:30:00+00:00', '2030-05-01 14:05:00+00:00')

    Raises:
        ValueError: it is neither, or as `aware`.
    """
    now = now or datetime.now().astimezone()
    text = re.sub(r" +UTC$", "Z", text.strip())  # as `actdctl status` prints it
    try:
        if re.fullmatch(r"[0-9]{1,18}", text):
            return int(text)
        if text == "now":
            return now
        if re.fullmatch(f"(?:{_AMOUNT})+ago", text):
            ago_ns = duration_ns(text.removesuffix("ago").replace(" ", ""), _UNITS_NS)
            return now - timedelta(seconds=ago_ns / SECOND_NS)
        if not re.fullmatch(f"{_TIME}|{_DATE}(?:[T ]{_TIME})?", text):
            raise ValueError(text)
        iso = re.sub(r"(?<![^T ])(?=\d:)", "0", re.sub(r" (?=[Z+-])", "", text))
        if iso[2] == ":":
            of_day = time.fromisoformat(iso)
            today = datetime.combine(now.astimezone(of_day.tzinfo or zone).date(), of_day)
            is_past = today.replace(tzinfo=of_day.tzinfo or zone).astimezone() <= now
            moment = today if is_past else today - timedelta(days=1)
        else:
            moment = datetime.fromisoformat(iso)
            moment.astimezone()  # the years 1 and 9999 overflow
    except ValueError, OverflowError, IndexError:
        examples = '42, "10 minutes ago", 14:05:30 or 2030-05-02T14:05:30Z'
        raise ValueError(f"{text!r} is neither a revision nor a time; write it like {examples}") from None
    return aware(moment, zone)


def aware(moment: datetime, zone: tzinfo | None = None) -> datetime:
    """Return a time with its zone. One without is in `zone`, or else in that of this machine.

    Raises:
        ValueError: it is a local time that occurs twice or not at all, because the clocks were changed.
    """
    # `fold` does not settle it, because it is 0 by default and after any arithmetic.
    both = [moment.replace(fold=fold, tzinfo=moment.tzinfo or zone) for fold in (0, 1)]
    if moment.tzinfo and both[0].utcoffset() == both[1].utcoffset():
        return moment
    one, other = (each.astimezone() for each in both)
    if one != other:
        choices = " or ".join(each.isoformat(" ") for each in sorted((one, other)))
        raise ValueError(f"the local time {moment} occurs twice or not at all; give its offset, as in {choices}")
    return one


def moment_text(moment: datetime) -> str:
    """Return a time in the local zone, with milliseconds, as `parse_moment` reads it."""
    return moment.astimezone().isoformat(" ", "milliseconds")
