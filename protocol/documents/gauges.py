"""How a document becomes Prometheus' gauges, and back: each field names its gauge with `Annotated[..., Gauge(...)]`.

A nested document is a row. Its plain fields are the labels of all its gauges, and a `Gauge` at the row itself is 1.
A field that is None has no sample, or no label.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple, get_args, get_origin

from protocol.documents.rpc import Document

Sample = tuple[str, dict[str, str], float]
_Series = Mapping[str, list[tuple[dict[str, str], float]]]


class Gauge:
    """The gauge of a field, with `fixed` labels. A text is the value of `label` in a sample that is 1."""

    def __init__(self, name: str, label: str = "", **fixed: str) -> None:
        self.name, self.label, self.fixed = name, label, fixed


class _Field(NamedTuple):
    name: str
    gauge: Gauge | None
    row: type[Document] | None
    is_many: bool


@cache
def _fields(model: type[Document]) -> list[_Field]:
    fields = []
    for name, info in model.model_fields.items():
        kind, *_ = get_args(info.annotation) or (info.annotation,)
        gauge = next((each for each in info.metadata if isinstance(each, Gauge)), None)
        row = kind if isinstance(kind, type) and issubclass(kind, Document) else None
        fields.append(_Field(name, gauge, row, get_origin(info.annotation) is tuple))
    return fields


def _label_names(model: type[Document]) -> list[str]:
    return [each.name for each in _fields(model) if not (each.gauge or each.row)]


def _labels(row: Document) -> dict[str, str]:
    values = {name: value for name in _label_names(type(row)) if (value := getattr(row, name)) is not None}
    return {name: str(value).lower() if isinstance(value, bool) else value for name, value in values.items()}


def to_gauges(document: Document, without: Collection[str] = ()) -> Iterator[Sample]:
    """Yield the samples of all fields but those in `without`."""
    labels = _labels(document)
    for name, gauge, row, is_many in _fields(type(document)):
        value = None if name in without else getattr(document, name)
        for item in () if value is None else value if is_many else (value,):
            if row:
                yield from [(gauge.name, _labels(item), 1)] if gauge else ()
                yield from to_gauges(item)
            elif gauge and gauge.label:
                yield gauge.name, labels | {gauge.label: item}, 1
            elif gauge:
                yield gauge.name, labels | gauge.fixed, float(item)


def from_gauges[D: Document](model: type[D], samples: Iterable[Sample]) -> D:
    """Return the document that has these samples; others are ignored. Raise `ValidationError` if they do not fit."""
    series = defaultdict(list)
    for name, labels, value in samples:
        series[name].append((labels, value))
    return model.model_validate(_values(model, series, {}))


def _values(model: type[Document], series: _Series, own: dict[str, str]) -> dict[str, object]:
    """Return the fields of the row with the labels `own`."""
    values: dict[str, object] = dict(own)
    for name, gauge, row, is_many in _fields(model):
        items: list[object] = []
        if row:
            seen = [labels for labels, value in series[gauge.name] if value] if gauge else []
            seen += [labels for each in _fields(row) if each.gauge for labels, _ in series[each.gauge.name]]
            keys = [tuple((key, labels[key]) for key in _label_names(row) if key in labels) for labels in seen]
            items += [_values(row, series, dict(key)) for key in dict.fromkeys(keys)]
        elif gauge:
            for labels, value in series[gauge.name]:
                if (own | gauge.fixed).items() <= labels.items() and (value or not gauge.label):
                    items.append(labels.get(gauge.label) if gauge.label else value)
        if items:
            values[name] = items if is_many else items[0]
    return values
