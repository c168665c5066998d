//! Header fields of requests: HPACK byte by byte (RFC 7541), and the rules for requests (RFC 9113, section
//! 8). A block that cannot be decoded ends the connection. A decoded block with invalid fields ends only its
//! stream, and the dynamic table is still updated.

use distribkv_client::wire::v1;
use distribkv_edge::EdgeLimits;

use crate::hpack::{
    DYNAMIC, encode_integer, huffman_encode, huffman_string, index, literal, never_indexed, plain_string,
    table_size, with_indexing,
};
use crate::raw::*;
use crate::support::TestEdge;

const POST: usize = 3;
const HTTP: usize = 6;
const PATH: usize = 4;
const CONTENT_TYPE: usize = 31;
/// The overhead of a dynamic table entry, added to the lengths of name and value.
const ENTRY_BYTES: usize = 32;
const TABLE_BYTES: usize = 4096;

/// The pseudo-header fields of a Get, except the path.
fn rest() -> Vec<u8> {
    [index(POST), index(HTTP), literal(":authority", "edge")].concat()
}

fn content_type() -> Vec<u8> {
    literal("content-type", "application/grpc")
}

fn path() -> Vec<u8> {
    literal(":path", GET_PATH)
}

/// A Get whose header block consists of these pieces.
fn get_with(stream: u32, pieces: &[Vec<u8>]) -> Vec<u8> {
    let head = frame(HEADERS, OPEN, stream, pieces.concat());
    [head, frame(DATA, END_STREAM, stream, get_message("any"))].concat()
}

/// A connection and the stream of its next call.
struct Client {
    conn: Conn,
    stream: u32,
}

impl Client {
    fn open(edge: &TestEdge) -> Self {
        Self { conn: Conn::open(edge), stream: 1 }
    }

    /// Asserts that a Get with this header block succeeds.
    fn assert_serves(&mut self, pieces: &[Vec<u8>]) {
        self.conn.send(get_with(self.stream, pieces));
        self.conn.answer(self.stream).message::<v1::GetResponse>();
        self.stream += 2;
    }

    fn outcome(&mut self, pieces: &[Vec<u8>]) -> Outcome {
        self.conn.send(get_with(self.stream, pieces));
        self.stream += 2;
        self.conn.outcome(self.stream - 2)
    }

    /// Asserts that a Get with this header block ends the connection with a compression error.
    fn assert_compression_error(mut self, name: &str, pieces: &[Vec<u8>]) {
        let outcome = self.outcome(pieces);
        let Outcome::Closed(code) = outcome else { panic!("{name}: {outcome:?}") };
        assert!(is_allowed_code(code, &[COMPRESSION_ERROR]), "{name}: {code:?}");
    }
}

/// A field whose dynamic table entry has this size.
fn entry_of_size(bytes: usize) -> Vec<u8> {
    with_indexing("x-filler", vec![b'f'; bytes - ENTRY_BYTES - "x-filler".len()])
}

#[test]
fn every_representation_of_a_field_is_decoded() {
    let edge = TestEdge::start();
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path(), content_type()]);
    client.assert_serves(&[
        rest(),
        never_indexed(":path", GET_PATH),
        never_indexed("content-type", "application/grpc"),
    ]);
    let coded = |first: u8, name: &str, value: &str| {
        [vec![first], huffman_string(name), huffman_string(value)].concat()
    };
    for first in [0, 0x10, 0x40] {
        let content_type = coded(first, "content-type", "application/grpc");
        client.assert_serves(&[rest(), coded(first, ":path", GET_PATH), content_type]);
    }
    // Names by their static table index: 4 does not need a continuation byte, 31 does in a 4-bit prefix.
    for (first, bits) in [(0, 4), (0x10, 4), (0x40, 6)] {
        let path = [encode_integer(first, bits, PATH), plain_string(GET_PATH)].concat();
        let content_type =
            [encode_integer(first, bits, CONTENT_TYPE), huffman_string("application/grpc")].concat();
        client.assert_serves(&[rest(), path, content_type]);
    }
    // A plain name with a Huffman-coded value, and vice versa; an integer with redundant continuation bytes.
    client.assert_serves(&[
        rest(),
        [vec![0], plain_string(":path"), huffman_string(GET_PATH)].concat(),
        content_type(),
    ]);
    client.assert_serves(&[
        rest(),
        [vec![0], huffman_string(":path"), plain_string(GET_PATH)].concat(),
        content_type(),
    ]);
    let long = [vec![0x0f, 0x80 | 16, 0x80, 0x00], plain_string("application/grpc")].concat();
    client.assert_serves(&[rest(), path(), long]);
    // A Huffman-coded value with every byte that a value may contain.
    let value: Vec<u8> = (0x20..=0xff).filter(|byte| *byte != 0x7f).collect();
    let value = [b"a", value.as_slice(), b"z"].concat();
    let strange = [vec![0x40], huffman_string("x-strange"), huffman_string(&value)].concat();
    client.assert_serves(&[rest(), path(), content_type(), strange, index(DYNAMIC)]);
}

#[test]
fn indexed_fields_can_be_referenced_later() {
    let edge = TestEdge::start();
    let mut client = Client::open(&edge);
    let entries = [with_indexing(":path", GET_PATH), with_indexing("content-type", "application/grpc")];
    client.assert_serves(&[rest(), entries.concat()]);
    let (first, second) = (index(DYNAMIC), index(DYNAMIC + 1));
    client.assert_serves(&[rest(), second.clone(), first.clone()]);
    // The name of an entry with another value creates a new entry before it.
    let again = [encode_integer(0x40, 6, DYNAMIC + 1), plain_string("/no.Service/Method")].concat();
    client.conn.send(get_with(client.stream, &[rest(), again, index(DYNAMIC + 1)]));
    assert!(client.conn.answer(client.stream).is_trailers_only("12"));
    client.stream += 2;
    client.assert_serves(&[rest(), index(DYNAMIC + 2), index(DYNAMIC + 1)]);
    // References within one block work as well. Fields without indexing create no entry.
    client.assert_serves(&[
        rest(),
        with_indexing(":path", GET_PATH),
        literal("x", "y"),
        never_indexed("x", "z"),
        index(DYNAMIC + 2),
    ]);
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path(), with_indexing("x", "y"), literal("x", "z"), content_type()]);
    client.assert_compression_error(
        "a new connection has an empty table",
        &[rest(), index(DYNAMIC + 1), content_type()],
    );
}

#[test]
fn fields_of_refused_requests_update_the_dynamic_table() {
    let edge = TestEdge::start_with(EdgeLimits { streams_max: 1, ..EdgeLimits::DEFAULT });
    let enters = || with_indexing("content-type", "application/grpc");
    let open = || frame(HEADERS, OPEN, 1, post(GET_PATH));
    let body = || frame(DATA, 0, 1, get_message("any"));
    let read = [index(2), index(HTTP), path(), enters()];
    let refused = [
        ("malformed", 1, get_with(1, &[rest(), path(), enters(), literal("Upper", "case")])),
        ("malformed before", 1, get_with(1, &[rest(), path(), literal("Upper", "case"), enters()])),
        ("not gRPC", 1, get_with(1, &read)),
        ("one stream too many", 3, [open(), get_with(3, &[rest(), path(), enters()])].concat()),
        ("trailers", 1, [open(), body(), frame(HEADERS, OPEN | END_STREAM, 1, enters())].concat()),
        ("after a reset", 3, [open(), reset(1), get_with(3, &[rest(), path(), enters()])].concat()),
    ];
    for (name, stream, bytes) in refused {
        let mut client = Client { stream: 101, ..Client::open(&edge) };
        client.conn.send(bytes);
        // The server may treat the error as a connection error.
        if let Outcome::Closed(code) = client.conn.outcome(stream) {
            assert!(is_allowed_code(code, &[]), "{name}: {code:?}");
            continue;
        }
        client.conn.send(reset(1));
        client.assert_serves(&[rest(), path(), index(DYNAMIC)]);
    }
}

#[test]
fn the_oldest_entries_are_evicted() {
    let edge = TestEdge::start();
    let path_bytes = ENTRY_BYTES + ":path".len() + GET_PATH.len();
    let path_enters = with_indexing(":path", GET_PATH);
    // The second entry fills the table exactly.
    let fills = entry_of_size(TABLE_BYTES - path_bytes);
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path_enters.clone(), fills, content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC + 1), content_type()]);
    client.assert_compression_error(
        "the table holds two entries",
        &[rest(), path(), index(DYNAMIC + 2), content_type()],
    );
    // One more byte evicts the first entry.
    let overfills = entry_of_size(TABLE_BYTES - path_bytes + 1);
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path_enters.clone(), overfills, content_type()]);
    client.assert_serves(&[rest(), path(), index(DYNAMIC), content_type()]);
    client.assert_compression_error("the path was evicted", &[rest(), index(DYNAMIC + 1), content_type()]);
    // An entry larger than the table empties it, which is no error.
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path_enters.clone(), entry_of_size(TABLE_BYTES + 1), content_type()]);
    client.assert_compression_error("the table is empty", &[rest(), path(), index(DYNAMIC), content_type()]);
    // A new entry may take its name from the entry that it evicts.
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path_enters, entry_of_size(TABLE_BYTES - path_bytes), content_type()]);
    let again = [encode_integer(0x40, 6, DYNAMIC + 1), plain_string(GET_PATH)].concat();
    client.assert_serves(&[rest(), again, content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC), content_type()]);
    // Many entries, of which the table holds only the latest.
    for round in 0..300 {
        client.assert_serves(&[
            rest(),
            with_indexing(":path", GET_PATH),
            entry_of_size(100 + round),
            content_type(),
        ]);
        client.assert_serves(&[rest(), index(DYNAMIC + 1), index(DYNAMIC), content_type()]);
    }
}

#[test]
fn the_table_size_may_change_within_the_announced_limit() {
    let edge = TestEdge::start();
    let mut client = Client::open(&edge);
    let enters = with_indexing(":path", GET_PATH);
    client.assert_serves(&[rest(), enters.clone(), content_type()]);
    client.assert_serves(&[table_size(TABLE_BYTES), rest(), index(DYNAMIC), content_type()]);
    client.assert_serves(&[table_size(100), table_size(TABLE_BYTES), rest(), index(DYNAMIC), content_type()]);
    client.assert_serves(&[table_size(0), table_size(TABLE_BYTES), rest(), enters.clone(), content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC), content_type()]);
    // A table of size 0 stores no entry.
    client.assert_serves(&[table_size(0), rest(), enters.clone(), content_type()]);
    client.assert_serves(&[rest(), enters, content_type()]);
    client.assert_compression_error("an empty table", &[rest(), index(DYNAMIC), content_type()]);

    let mut client = Client::open(&edge);
    let evicted = [table_size(0), table_size(TABLE_BYTES), rest(), index(DYNAMIC), content_type()];
    client.assert_serves(&[rest(), with_indexing(":path", GET_PATH), content_type()]);
    client.assert_compression_error("a table that was emptied", &evicted);
    let late = [rest(), table_size(100), path(), content_type()];
    Client::open(&edge).assert_compression_error("a size after a field", &late);
    for bytes in [TABLE_BYTES + 1, 1 << 20] {
        Client::open(&edge)
            .assert_compression_error("a larger table", &[table_size(bytes), rest(), path(), content_type()]);
    }
}

#[test]
fn the_announced_table_size_is_the_limit() {
    let edge = TestEdge::start_with(EdgeLimits { header_table_bytes_max: 200, ..EdgeLimits::DEFAULT });
    let mut client = Client::open(&edge);
    assert_eq!(client.conn.settings.get(&HEADER_TABLE_SIZE), Some(&200));
    client.assert_serves(&[table_size(200), rest(), with_indexing(":path", GET_PATH), content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC), entry_of_size(200), content_type()]);
    client.assert_compression_error("the entry was evicted", &[rest(), index(DYNAMIC + 1), content_type()]);
    Client::open(&edge)
        .assert_compression_error("a larger table", &[table_size(201), rest(), path(), content_type()]);
}

#[test]
fn the_default_table_size_applies_until_the_settings_are_acknowledged() {
    let edge = TestEdge::start_with(EdgeLimits { header_table_bytes_max: 200, ..EdgeLimits::DEFAULT });
    let acknowledged = || {
        let mut conn = Conn::connect(&edge);
        conn.send(PREFACE);
        conn.set(&[]);
        let mut client = Client { conn, stream: 1 };
        client.assert_serves(&[
            rest(),
            with_indexing(":path", GET_PATH),
            entry_of_size(3000),
            content_type(),
        ]);
        client.assert_serves(&[rest(), index(DYNAMIC + 1), index(DYNAMIC), content_type()]);
        client.conn.send(frame(SETTINGS, ACK, 0, []));
        client
    };
    let mut client = acknowledged();
    let enters = with_indexing(":path", GET_PATH);
    client.assert_serves(&[table_size(0), table_size(200), rest(), enters, content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC), entry_of_size(200), content_type()]);
    client.assert_compression_error("the entry was evicted", &[rest(), index(DYNAMIC + 1), content_type()]);
    acknowledged().assert_compression_error(
        "no size update after the smaller limit",
        &[rest(), path(), index(DYNAMIC), content_type()],
    );
    acknowledged().assert_compression_error(
        "a size update to the default size",
        &[table_size(TABLE_BYTES), rest(), path(), content_type()],
    );
    // A client whose table is empty needs no size update.
    let mut client = Client::open(&edge);
    client.assert_serves(&[rest(), path(), content_type()]);
    client.assert_serves(&[rest(), with_indexing(":path", GET_PATH), content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC), content_type()]);
}

#[test]
fn a_larger_table_is_used_after_a_size_update() {
    let limits = EdgeLimits { header_table_bytes_max: 10_000, ..EdgeLimits::DEFAULT };
    let edge = TestEdge::start_with(limits);
    let mut client = Client::open(&edge);
    client.assert_serves(&[
        rest(),
        with_indexing(":path", GET_PATH),
        entry_of_size(TABLE_BYTES),
        content_type(),
    ]);
    client.assert_compression_error("the entry was evicted", &[rest(), index(DYNAMIC + 1), content_type()]);
    let mut client = Client::open(&edge);
    client.assert_serves(&[table_size(10_000), rest(), with_indexing(":path", GET_PATH), content_type()]);
    client.assert_serves(&[rest(), path(), entry_of_size(TABLE_BYTES), content_type()]);
    client.assert_serves(&[rest(), index(DYNAMIC + 1), content_type()]);
}

#[test]
fn an_undecodable_header_block_ends_the_connection() {
    let edge = TestEdge::start();
    let cut = |value: Vec<u8>| [vec![0], plain_string("x-cut"), value].concat();
    let coded = |coded: &[u8]| cut([vec![0x80 | coded.len() as u8], coded.to_vec()].concat());
    let broken = [
        ("index 0", index(0)),
        ("an index beyond the table", index(DYNAMIC)),
        ("an index far beyond the table", index(1 << 20)),
        ("a name index beyond the table", [encode_integer(0x40, 6, DYNAMIC), plain_string("v")].concat()),
        ("a name index far beyond the table", [encode_integer(0, 4, 4000), plain_string("v")].concat()),
        ("an unterminated integer", vec![0xff, 0x80, 0x80]),
        ("an integer that is too large", vec![0xff; 12]),
        ("an integer that overflows", [vec![0xff], vec![0x80; 20], vec![1]].concat()),
        ("a string longer than its block", cut(vec![0x7e, b'v'])),
        ("a name longer than its block", vec![0, 0x7e, b'v']),
        ("a truncated length", cut(vec![0x7f])),
        ("a length of 4 GiB", cut([encode_integer(0, 7, 0xffff_fff0), vec![b'v']].concat())),
        ("a field without a value", [vec![0], plain_string("x-cut")].concat()),
        ("a field of one byte", vec![0x40]),
        ("the Huffman code of EOS", coded(&[0xff, 0xff, 0xff, 0xff])),
        ("Huffman padding of a whole byte", coded(&[huffman_encode(b"value"), vec![0xff]].concat())),
        ("Huffman padding of zeros", coded(&[0b0001_1000])),
    ];
    for (name, piece) in broken {
        Client::open(&edge).assert_compression_error(name, &[rest(), path(), content_type(), piece]);
        assert_serves(&edge);
    }
}

/// Malformed header blocks, each with its defect.
fn malformed() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let all = || [rest(), path(), content_type()].concat();
    let with = |name: &str, value: &[u8]| vec![all(), literal(name, value)];
    vec![
        ("no path", vec![rest(), content_type()]),
        ("no method", vec![index(HTTP), path(), content_type()]),
        ("no scheme", vec![index(POST), path(), content_type()]),
        ("a scheme twice", vec![index(HTTP), rest(), path(), content_type()]),
        ("an authority twice", vec![literal(":authority", "other"), rest(), path(), content_type()]),
        ("an empty path", vec![rest(), literal(":path", ""), content_type()]),
        ("a path twice", vec![rest(), path(), path(), content_type()]),
        ("a method twice", vec![index(POST), rest(), path(), content_type()]),
        ("a pseudo-header field after a regular one", vec![rest(), content_type(), path()]),
        ("an unknown pseudo-header field", vec![literal(":unknown", "x"), all()]),
        ("a status", vec![literal(":status", "200"), all()]),
        ("an uppercase name", with("Content-Length", b"10")),
        ("connection", with("connection", b"keep-alive")),
        ("keep-alive", with("keep-alive", b"5")),
        ("proxy-connection", with("proxy-connection", b"close")),
        ("transfer-encoding", with("transfer-encoding", b"chunked")),
        ("upgrade", with("upgrade", b"h2c")),
        ("te", with("te", b"gzip")),
        ("no name", with("", b"x")),
        ("a space in a name", with("a b", b"x")),
        ("a line feed in a value", with("x-line", b"a\nb")),
        ("a NUL in a value", with("x-zero", b"a\0b")),
        ("a body shorter than its content-length", with("content-length", b"1000")),
        ("a body longer than its content-length", with("content-length", b"1")),
    ]
}

#[test]
fn malformed_requests_are_refused() {
    let edge = TestEdge::start();
    let mut wrong = Vec::new();
    for (name, pieces) in malformed() {
        let mut client = Client::open(&edge);
        let outcome = client.outcome(&pieces);
        let is_refused = match outcome {
            Outcome::Reset(code) => code == PROTOCOL_ERROR,
            Outcome::Closed(code) => is_allowed_code(code, &[]),
            Outcome::Answered(status) => (400..500).contains(&status),
        };
        if !is_refused {
            wrong.push((name, outcome));
        } else if !matches!(outcome, Outcome::Closed(_)) {
            client.assert_serves(&[rest(), path(), content_type()]);
        }
        assert_serves(&edge);
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn irrelevant_fields_are_ignored() {
    let edge = TestEdge::start();
    let mut client = Client::open(&edge);
    let all = || [rest(), path(), content_type()].concat();
    let length = get_message("any").len().to_string();
    let fields = [
        ("content-length", length.as_str()),
        ("x-empty", ""),
        ("cookie", "a=b; c=d"),
        ("user-agent", "grpc/1 (a; b) \t c"),
        ("x-bin", "AAECAw"),
        ("te", "trailers"),
        ("grpc-encoding", "identity"),
        ("host", "edge"),
        ("a!#$%&'*+-.^_`|~0", "x"),
    ];
    for (name, value) in fields {
        client.assert_serves(&[all(), literal(name, value)]);
    }
    client.assert_serves(&[all(), literal("twice", "a"), literal("twice", "b"), literal("twice", "a")]);
    // Pseudo-header fields may come in any order, and `:authority` is optional.
    client.assert_serves(&[path(), index(7), index(POST), content_type()]);
}

#[test]
fn the_server_respects_the_clients_table_size() {
    let edge = TestEdge::start();
    for bytes in [0, 50, 100, 4096, 1 << 20] {
        let mut conn = Conn::open_with(&edge, &[(HEADER_TABLE_SIZE, bytes)]);
        for (at, next) in [bytes, 4096, 0, 60, 4096, 100].into_iter().enumerate() {
            conn.set(&[(HEADER_TABLE_SIZE, next)]);
            let stream = 4 * at as u32 + 1;
            conn.assert_serves(stream);
            conn.send(get(stream + 2, "fail:no_leader"));
            assert!(conn.answer(stream + 2).is_trailers_only("14"));
        }
        conn.set(&[(HEADER_TABLE_SIZE, 0)]);
        conn.set(&[(HEADER_TABLE_SIZE, 4096)]);
        conn.assert_serves(101);
        conn.assert_serves(103);
    }
}
