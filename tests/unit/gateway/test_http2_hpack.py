"""Header blocks: the cache of the decoder, the checks of requests, and encoded blocks that change no table."""

from random import Random

import pytest
from hpack import Decoder, Encoder, HPACKError
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.gateway.transports.http2.compression import HpackDecoder
from actors.gateway.transports.http2.frames import Http2ConnectionError, Http2ErrorCode
from actors.gateway.transports.http2.headers import CACHED_BLOCKS_MAX, HeaderDecoder, encode_fields, request_head

GET = ((b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/health"))
NAMES = st.sampled_from([b"a", b"grpc-timeout", b"x-long-name", b"te", b"user-agent"])
VALUES = st.sampled_from([b"", b"trailers", b"1", b"22S", b"v" * 60, b"w" * 900])
FIELDS = st.lists(st.tuples(NAMES, VALUES), max_size=6)


@st.composite
def sent_blocks(draw: st.DrawFn) -> list[bytes]:
    """Blocks of a client that repeats a few header lists while its table size changes."""
    encoder = Encoder()
    blocks: list[bytes] = []
    lists = draw(st.lists(FIELDS, min_size=1, max_size=4))
    for _ in range(draw(st.integers(1, 30))):
        if draw(st.integers(0, 9)) == 0:
            encoder.header_table_size = draw(st.sampled_from([0, 60, 200, 4096]))
        blocks.append(encoder.encode(draw(st.sampled_from(lists)), huffman=draw(st.booleans())))
    return blocks


@settings(deadline=None)
@given(sent_blocks())
def test_cached_decoding_equals_plain_decoding(blocks: list[bytes]) -> None:
    """The cache gives the same fields as hpack's decoder, whatever happens to the table."""
    plain = Decoder()
    decoder = HeaderDecoder(1 << 20)

    for block in blocks:
        expected = [(bytes(name), bytes(value)) for name, value in plain.decode(block, raw=True)]
        head = decoder.request(block)
        if head.timeout:
            assert head.timeout == dict(expected[::-1])[b"grpc-timeout"]
            expected.remove((b"grpc-timeout", head.timeout))
        assert list(head.fields) == expected


def test_damaged_blocks_are_decoded_or_refused_as_by_the_library() -> None:
    random, refused = Random(0), 0
    for _ in range(1000):
        encoder, plain, decoder = Encoder(), Decoder(), HpackDecoder(1 << 16)
        for _ in range(4):
            fields = [*GET, (b"x", random.randbytes(random.randrange(3))), (random.randbytes(2), b"1" * 130)]
            block = bytearray(encoder.encode(fields, huffman=random.random() < 0.7))
            block[random.randrange(random.choice([12, len(block)]))] = random.randrange(256)
            try:
                expected = [bytes(part) for field in plain.decode(bytes(block), raw=True) for part in field]
            except HPACKError, IndexError:
                with pytest.raises(Http2ConnectionError):
                    decoder.decode(bytes(block))
                refused += 1
                break
            assert decoder.decode(bytes(block)) == expected
    assert 100 < refused < 990


def test_lists_that_differ_only_in_their_timeout_are_checked_once() -> None:
    encoder, decoder = Encoder(), HeaderDecoder(1 << 16)
    timeouts = [b"%du" % number for number in range(200)]

    heads = [decoder.request(encoder.encode([*GET, (b"te", b"trailers"), (b"grpc-timeout", t)])) for t in timeouts]

    assert [head.timeout for head in heads] == timeouts
    assert len({head.untimed or head for head in heads}) == 1


def test_table_size_update_after_a_field_is_refused() -> None:
    """It is allowed only at the beginning of a block (RFC 7541, section 4.2)."""
    for before in (b"\x82", b"\x44\x01/", b"\x00\x01a\x01b"):
        with pytest.raises(Http2ConnectionError):
            HeaderDecoder(1 << 16).request(before + b"\x20")


def test_expansion_of_one_byte_indexes_is_limited() -> None:
    """One byte can refer to a long field."""
    encoder, decoder = Encoder(), HeaderDecoder(4096)
    decoder.request(encoder.encode([*GET, (b"x", b"v" * 120)], huffman=False))

    with pytest.raises(Http2ConnectionError):
        decoder.request(b"\xbe" * 500)


def test_block_that_does_not_change_the_table_is_cached() -> None:
    """The second block of a client that indexes its fields changes nothing, so the third is not decoded."""
    encoder, decoder = Encoder(), HeaderDecoder(1 << 16)
    fields = [*GET, (b"x", b"1")]
    decoder.request(encoder.encode(fields))
    second = encoder.encode(fields)

    head = decoder.request(second)

    assert decoder.request(second) is head
    assert decoder.cache == {second: head}


def test_change_of_the_table_clears_the_cache() -> None:
    """A new entry shifts every index, so cached blocks have a new meaning."""
    encoder, decoder = Encoder(), HeaderDecoder(1 << 16)
    first = [*GET, (b"x", b"1")]
    for _ in range(2):
        decoder.request(encoder.encode(first))
    assert decoder.cache

    decoder.request(encoder.encode([*GET, (b"y", b"2")]))

    assert not decoder.cache


def test_trailers_that_change_the_table_clear_the_cache() -> None:
    """Trailers use the same table as requests."""
    encoder, decoder = Encoder(), HeaderDecoder(1 << 16)
    for _ in range(2):
        decoder.request(encoder.encode([*GET, (b"x", b"1")]))
    assert decoder.cache

    decoder.trailers(encoder.encode([(b"checksum", b"7")]))

    assert not decoder.cache


def test_cache_size_is_limited() -> None:
    """This client sends a different block each time."""
    decoder = HeaderDecoder(1 << 16)

    for number in range(3 * CACHED_BLOCKS_MAX):
        decoder.request(encode_fields([*GET, (b"x", b"%d" % number)]))

    assert 0 < len(decoder.cache) <= CACHED_BLOCKS_MAX


def test_header_block_that_expands_over_the_limit_ends_the_connection() -> None:
    encoder, decoder = Encoder(), HeaderDecoder(4096)
    decoder.request(encoder.encode([*GET, (b"x", b"v" * 3000)]))
    reference = encoder.encode([(b"x", b"v" * 3000)])
    assert len(reference) == 1

    with pytest.raises(Http2ConnectionError) as caught:
        decoder.request(reference * 1000)

    assert caught.value.code is Http2ErrorCode.COMPRESSION_ERROR


@settings(deadline=None)
@given(st.binary(max_size=200))
def test_arbitrary_block_is_decoded_or_refused(block: bytes) -> None:
    decoder = HeaderDecoder(4096)
    code = None
    try:
        head = decoder.request(block)
    except Http2ConnectionError as fault:
        code = fault.code

    assert code is Http2ErrorCode.COMPRESSION_ERROR or head.fault or head.method


MALFORMED = {
    "no :method": GET[1:],
    "no :scheme": (GET[0], GET[2]),
    "no :path": GET[:2],
    "empty :path": (*GET[:2], (b":path", b"")),
    "relative :path": (*GET[:2], (b":path", b"health")),
    "repeated :path": (*GET, GET[2]),
    "unknown pseudo-header": (*GET, (b":protocol", b"websocket")),
    "pseudo-header of responses": (*GET, (b":status", b"200")),
    "pseudo-header after a field": (GET[0], GET[1], (b"a", b"b"), GET[2]),
    "upper case": (*GET, (b"X-Upper", b"1")),
    "empty name": (*GET, (b"", b"1")),
    "space in a name": (*GET, (b"a b", b"1")),
    "line break in a value": (*GET, (b"a", b"1\r\nb: 2")),
    "NUL in a value": (*GET, (b"a", b"\0")),
    "space around a value": (*GET, (b"a", b" 1")),
    "connection": (*GET, (b"connection", b"close")),
    "transfer-encoding": (*GET, (b"transfer-encoding", b"chunked")),
    "upgrade": (*GET, (b"upgrade", b"h2c")),
    "te other than trailers": (*GET, (b"te", b"gzip")),
    "content-length that is not a number": (*GET, (b"content-length", b"-1")),
    "two content-lengths": (*GET, (b"content-length", b"1"), (b"content-length", b"2")),
    "CONNECT with :path": ((b":method", b"CONNECT"), (b":authority", b"a"), (b":path", b"/")),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_malformed_request_has_a_fault(name: str) -> None:
    """The rules are those of RFC 9113, sections 8.2 and 8.3."""
    assert request_head(MALFORMED[name], 1 << 16, set()).fault


@pytest.mark.parametrize(
    "fields",
    [
        (*GET, (b"te", b"trailers"), (b"cookie", b"a=b; c=d"), (b"a", b"")),
        (*GET, (b"content-length", b"0"), (b"content-length", b"0")),
        ((b":method", b"OPTIONS"), (b":scheme", b"http"), (b":path", b"*")),
        ((b":method", b"CONNECT"), (b":authority", b"a:80")),
    ],
)
def test_valid_request_has_no_fault(fields: tuple[tuple[bytes, bytes], ...]) -> None:
    """These requests are unusual, but allowed."""
    head = request_head(fields, 1 << 16, set())

    assert head.fault == ""
    assert not head.oversized


def test_header_list_over_the_limit_is_oversized() -> None:
    """It is not malformed, because it gets a different response."""
    head = request_head((*GET, (b"a", b"v" * 1000)), 1000, set())

    assert head.fault == ""
    assert head.oversized


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from([b":status", b"content-type", b"grpc-status", b"allow", b"x"]), st.binary(max_size=300)
        ),
        max_size=8,
    )
)
def test_encoded_fields_decode_in_any_decoder_state(fields: list[tuple[bytes, bytes]]) -> None:
    decoder = Decoder()
    decoder.decode(Encoder().encode([(b"seen", b"before"), (b"x", b"y")]))
    entries = list(decoder.header_table.dynamic_entries)

    decoded = decoder.decode(encode_fields(fields), raw=True)

    assert [(bytes(name), bytes(value)) for name, value in decoded] == fields
    assert list(decoder.header_table.dynamic_entries) == entries
