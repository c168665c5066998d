//! HPACK (RFC 7541), except for the meaning of the fields.
//!
//! ```text
//!  1iiiiiii                          the field with index i
//!  01nnnnnn [name] value             literal, added to the table     n: index of the name; 0: literal name
//!  001sssss                          new size of the dynamic table
//!  000xnnnn [name] value             literal, not added
//!  h lllllll bytes                   a string; h: Huffman-coded
//! ```
//!
//! Indexes below [`DYNAMIC`] refer to the static table, which both sides know. The others refer to the
//! dynamic table, which starts with the newest field.

pub mod decoder;
pub mod encoder;
mod huffman;

/// The first index of the dynamic table.
pub const DYNAMIC: usize = 62;
/// The size of a field in the dynamic table, in addition to its name and value.
const ENTRY_BYTES: usize = 32;

/// The names and values of the static table, from index 1 on.
const STATIC: [(&str, &str); DYNAMIC - 1] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
