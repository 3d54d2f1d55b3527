"""The status and its gauges say the same."""

from itertools import count
from typing import get_args, get_origin
from unittest import mock

import pytest

from actd import Metrics, Unsupported, metrics
from actors.gateway.apis.pages.metrics import DESCRIPTIONS, MetricsPage
from actors.runtime.actor import ActorMetrics
from protocol.documents.gauges import to_gauges
from protocol.documents.rpc import Document
from protocol.documents.status import EtcdStatus, MemberStatus

NUMBERS = count(2)


def filled(annotation: object) -> object:
    """Return a value with two items in each tuple, in which no two numbers or texts are equal."""
    kind, *_ = get_args(annotation) or (annotation,)
    if get_origin(annotation) is tuple:
        return filled(kind), filled(kind)
    if issubclass(kind, Document):
        return kind(**{name: filled(field.annotation) for name, field in kind.model_fields.items()})
    return f'a "b" \\n}} {next(NUMBERS)}' if kind is str else kind(next(NUMBERS))


def test_every_field_is_on_the_metrics_page_so_the_rpc_tells_nobody_more() -> None:
    status, of_etcd = filled(MemberStatus), set(EtcdStatus.model_fields)  # those are read from gauges
    page = b"".join(MetricsPage(ActorMetrics()).render(to_gauges(status, of_etcd))).decode()
    assert metrics.status_in(Metrics.parse(page)).model_dump(exclude=of_etcd) == status.model_dump(exclude=of_etcd)


def test_every_gauge_is_described() -> None:
    assert {name for name, _, _ in to_gauges(filled(MemberStatus), EtcdStatus.model_fields)} <= set(DESCRIPTIONS)


def test_gauge_with_unknown_labels_is_an_error_and_not_a_healthy_member() -> None:
    page = Metrics.parse('actd_store_damaged_info{why="bad block"} 1')
    with (
        mock.patch.multiple(metrics, find_spec=lambda _: None, fetch_metrics=lambda *_: page),
        pytest.raises(Unsupported, match="not understood"),
    ):
        metrics.fetch_status("http://member", mock.Mock(), 1)
