"""The exceptions that end a simulated run or a simulated node."""


class SimulationFailed(Exception):
    """A rule was broken. `rule` is its name, `text` the details. The run ends immediately."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(rule, text)
        self.rule = rule
        self.text = text

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"


class PowerCut(BaseException):
    """The node lost power during a disk operation. No handler of an actor is allowed to catch this."""
