//! The headers of requests. Few fields matter.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::http2::hpack::decoder::HeaderFields;
use distribkv_base::ids::ShardId;

/// The parsed headers of a request.
#[derive(Clone, Debug, Default)]
pub struct RequestFields {
    /// Whether `:method` is POST.
    pub is_post: Option<bool>,
    /// `:path`.
    pub path: Option<Rc<str>>,
    /// Whether `content-type` is that of gRPC.
    pub is_grpc: Option<bool>,
    /// `grpc-encoding`, if it is not `identity`.
    pub encoding: Option<Rc<str>>,
    /// `grpc-timeout`. An invalid value is kept as text.
    pub timeout: Option<Result<Duration, Rc<str>>>,
    /// `content-length`, in bytes.
    pub content_length: Option<u64>,
    /// Whether `hasleader` is true: an etcd client wants an error instead of waiting for a leader.
    pub requires_leader: bool,
    /// Whether `distribkv-require-root-login` is true: AuthEnable has to fail if root could not log in.
    pub(crate) requires_root_login: bool,
    /// Whether `distribkv-forward` is true: a follower forwards MoveLeader, which etcd refuses.
    pub(crate) requires_forwarding: bool,
    /// `distribkv-instance`: the call is only for this instance of the cluster. 0: the value is no number.
    pub(crate) instance: Option<u64>,
    /// `distribkv-shard`: the connection carries the calls of this shard.
    pub(crate) shard: Option<ShardId>,
    /// `token`, or else `authorization`, without the prefix `Bearer `.
    pub token: Option<Rc<str>>,
    /// The size of the header list, as defined by HTTP/2.
    pub list_bytes: usize,
    pub(crate) web: WebFields,
    pub(super) library: Library,
    has_scheme: bool,
    /// A regular field was found. No pseudo-header may follow.
    has_regular: bool,
    /// The headers violate the protocol.
    is_malformed: bool,
}

/// The gRPC library in `user-agent`, as far as the end of a Watch stream depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Library {
    #[default]
    Other,
    Java,
    /// tonic without the name of a program, as in this project's clients.
    Tonic,
}

impl Library {
    fn of(user_agent: &[u8]) -> Self {
        if user_agent.starts_with(b"tonic/") {
            Self::Tonic
        } else if user_agent.split(|byte| *byte == b' ').any(|word| word.starts_with(b"grpc-java")) {
            Self::Java
        } else {
            Self::Other
        }
    }
}

/// The fields that only the pages and the JSON gateway read.
#[derive(Clone, Debug, Default)]
pub(crate) struct WebFields {
    /// `GET`, `HEAD` or `POST`. It is empty for any other method.
    pub(crate) method: &'static str,
    pub(crate) authority: Option<Rc<str>>,
    /// The first `authorization`, with its scheme.
    pub(crate) authorization: Option<Rc<str>>,
    /// The first `grpc-metadata-token`.
    pub(crate) token: Option<Rc<str>>,
    /// Whether `grpc-metadata-hasleader` is true.
    pub(crate) requires_leader: bool,
    pub(crate) has_origin: bool,
    pub(crate) expects_continue: bool,
}

impl RequestFields {
    /// Whether these are valid headers of a request.
    pub(super) fn is_request(&self) -> bool {
        !self.is_malformed && self.has_scheme && self.is_post.is_some() && self.path.is_some()
    }

    /// Whether these are valid trailers of a request.
    pub(super) fn are_trailers(&self) -> bool {
        let has_pseudo =
            self.has_scheme || self.web.authority.is_some() || self.is_post.is_some() || self.path.is_some();
        !self.is_malformed && !has_pseudo
    }
}

impl HeaderFields for RequestFields {
    type Name = Name;
    type Field = ParsedField;

    fn name(text: &[u8]) -> Name {
        match text {
            b":method" => Name::Method,
            b":path" => Name::Path,
            b":scheme" => Name::Scheme,
            b":authority" => Name::Authority,
            b"content-type" => Name::ContentType,
            b"content-length" => Name::ContentLength,
            b"grpc-encoding" => Name::Encoding,
            b"grpc-timeout" => Name::Timeout,
            b"token" => Name::Token,
            b"authorization" => Name::Authorization,
            b"hasleader" => Name::HasLeader,
            b"distribkv-require-root-login" => Name::RootLogin,
            b"distribkv-forward" => Name::Forward,
            b"distribkv-shard" => Name::Shard,
            b"distribkv-instance" => Name::Instance,
            b"grpc-metadata-token" => Name::WebToken,
            b"grpc-metadata-hasleader" => Name::WebHasLeader,
            b"user-agent" => Name::UserAgent,
            b"origin" => Name::Origin,
            b"expect" => Name::Expect,
            b"te" => Name::Te,
            b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" | b"" => {
                Name::Forbidden
            }
            [b':', ..] => Name::Forbidden,
            _ if text.iter().any(|byte| byte.is_ascii_uppercase() || *byte <= b' ' || *byte >= 0x7f) => {
                Name::Forbidden
            }
            _ => Name::Other,
        }
    }

    /// Parses a field. A value with forbidden bytes makes the request malformed.
    fn parse(name: Name, value: &[u8]) -> ParsedField {
        if value.iter().any(|byte| matches!(byte, 0 | b'\r' | b'\n')) {
            return ParsedField::Malformed;
        }
        let text = || String::from_utf8_lossy(value).as_ref().into();
        match name {
            Name::Method => {
                let name = ["POST", "GET", "HEAD"].into_iter().find(|name| name.as_bytes() == value);
                ParsedField::Method { is_post: value == b"POST", name: name.unwrap_or_default() }
            }
            Name::Path => match std::str::from_utf8(value) {
                Ok(path) if !path.is_empty() => ParsedField::Path(path.into()),
                _ => ParsedField::Malformed,
            },
            Name::Scheme => ParsedField::Scheme,
            Name::Authority => ParsedField::Authority(text()),
            Name::ContentType => ParsedField::ContentType { is_grpc: is_grpc(value) },
            Name::ContentLength => match std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()) {
                Some(length) => ParsedField::ContentLength(length),
                None => ParsedField::Malformed,
            },
            Name::Encoding if value == b"identity" => ParsedField::Ignored,
            Name::Encoding => ParsedField::Encoding(text()),
            Name::Timeout => ParsedField::Timeout(parse_timeout(value).ok_or_else(text)),
            Name::Token | Name::WebToken | Name::Authorization if value.is_empty() => ParsedField::Ignored,
            Name::Token => ParsedField::Token(text()),
            Name::Authorization => {
                let whole: Rc<str> = text();
                let token = whole.strip_prefix("Bearer ").map_or_else(|| Rc::clone(&whole), Rc::from);
                ParsedField::Authorization { whole, token }
            }
            Name::WebToken => ParsedField::WebToken(text()),
            Name::WebHasLeader if value.eq_ignore_ascii_case(b"true") => ParsedField::WebRequiresLeader,
            Name::UserAgent => ParsedField::Library(Library::of(value)),
            Name::Origin => ParsedField::Origin,
            Name::Expect if value.eq_ignore_ascii_case(b"100-continue") => ParsedField::ExpectsContinue,
            Name::HasLeader if value == b"true" => ParsedField::RequiresLeader,
            Name::Te if value == b"trailers" => ParsedField::Ignored,
            Name::Te | Name::Forbidden => ParsedField::Malformed,
            Name::Instance => ParsedField::Instance(text().parse().unwrap_or(0)),
            Name::Shard => text().parse().map(ShardId).map_or(ParsedField::Ignored, ParsedField::Shard),
            Name::RootLogin if value == b"true" => ParsedField::RequiresRootLogin,
            Name::Forward if value == b"true" => ParsedField::RequiresForwarding,
            Name::HasLeader | Name::WebHasLeader | Name::RootLogin | Name::Forward => ParsedField::Ignored,
            Name::Expect | Name::Other => ParsedField::Ignored,
        }
    }

    fn add(&mut self, parsed: &ParsedField, bytes: usize) {
        self.list_bytes += bytes;
        if parsed.is_pseudo() {
            self.is_malformed |= self.has_regular;
        } else {
            self.has_regular = true;
        }
        match parsed {
            ParsedField::Method { is_post, name } => {
                self.is_malformed |= self.is_post.replace(*is_post).is_some();
                self.web.method = name;
            }
            ParsedField::Path(path) => self.is_malformed |= self.path.replace(Rc::clone(path)).is_some(),
            ParsedField::Scheme => self.is_malformed |= std::mem::replace(&mut self.has_scheme, true),
            ParsedField::Authority(host) => {
                self.is_malformed |= self.web.authority.replace(Rc::clone(host)).is_some();
            }
            ParsedField::ContentType { is_grpc } => self.is_grpc = Some(*is_grpc),
            ParsedField::Encoding(encoding) => self.encoding = Some(Rc::clone(encoding)),
            ParsedField::Timeout(timeout) => self.timeout = Some(timeout.clone()),
            ParsedField::ContentLength(length) => {
                self.is_malformed |=
                    self.content_length.replace(*length).is_some_and(|other| other != *length);
            }
            ParsedField::Token(token) => self.token = Some(Rc::clone(token)),
            ParsedField::Authorization { whole, token } => {
                self.token.get_or_insert_with(|| Rc::clone(token));
                self.web.authorization.get_or_insert_with(|| Rc::clone(whole));
            }
            ParsedField::WebToken(token) => _ = self.web.token.get_or_insert_with(|| Rc::clone(token)),
            ParsedField::WebRequiresLeader => self.web.requires_leader = true,
            ParsedField::Library(library) => self.library = *library,
            ParsedField::Origin => self.web.has_origin = true,
            ParsedField::ExpectsContinue => self.web.expects_continue = true,
            ParsedField::RequiresLeader => self.requires_leader = true,
            ParsedField::RequiresRootLogin => self.requires_root_login = true,
            ParsedField::RequiresForwarding => self.requires_forwarding = true,
            ParsedField::Instance(instance) => self.instance = Some(*instance),
            ParsedField::Shard(shard) => self.shard = Some(*shard),
            ParsedField::Malformed => self.is_malformed = true,
            ParsedField::Ignored => {}
        }
    }
}

/// The names of relevant fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Method,
    Path,
    Scheme,
    Authority,
    ContentType,
    ContentLength,
    Encoding,
    Timeout,
    HasLeader,
    RootLogin,
    Forward,
    Shard,
    Instance,
    Token,
    Authorization,
    WebToken,
    WebHasLeader,
    Origin,
    Expect,
    UserAgent,
    Te,
    /// A forbidden name: an unknown pseudo-header, a connection-specific field, or one with invalid
    /// characters.
    Forbidden,
    Other,
}

#[derive(Clone, Debug)]
pub enum ParsedField<Text = Rc<str>> {
    Method { is_post: bool, name: &'static str },
    Path(Text),
    Scheme,
    Authority(Text),
    ContentType { is_grpc: bool },
    ContentLength(u64),
    Encoding(Text),
    Timeout(Result<Duration, Text>),
    RequiresLeader,
    RequiresRootLogin,
    RequiresForwarding,
    Shard(ShardId),
    Instance(u64),
    Token(Text),
    Authorization { whole: Text, token: Text },
    WebToken(Text),
    WebRequiresLeader,
    Origin,
    ExpectsContinue,
    Library(Library),
    Malformed,
    Ignored,
}

impl<Text: AsRef<str>> ParsedField<Text> {
    /// The same field with copies of its texts.
    pub(super) fn with_texts<Other: for<'a> From<&'a str>>(self) -> ParsedField<Other> {
        let copy = |text: Text| Other::from(text.as_ref());
        match self {
            Self::Method { is_post, name } => ParsedField::Method { is_post, name },
            Self::Path(text) => ParsedField::Path(copy(text)),
            Self::Scheme => ParsedField::Scheme,
            Self::Authority(text) => ParsedField::Authority(copy(text)),
            Self::ContentType { is_grpc } => ParsedField::ContentType { is_grpc },
            Self::ContentLength(length) => ParsedField::ContentLength(length),
            Self::Encoding(text) => ParsedField::Encoding(copy(text)),
            Self::Timeout(timeout) => ParsedField::Timeout(timeout.map_err(copy)),
            Self::RequiresLeader => ParsedField::RequiresLeader,
            Self::Instance(instance) => ParsedField::Instance(instance),
            Self::Shard(shard) => ParsedField::Shard(shard),
            Self::RequiresForwarding => ParsedField::RequiresForwarding,
            Self::RequiresRootLogin => ParsedField::RequiresRootLogin,
            Self::Token(text) => ParsedField::Token(copy(text)),
            Self::Authorization { whole, token } => {
                ParsedField::Authorization { whole: copy(whole), token: copy(token) }
            }
            Self::WebToken(text) => ParsedField::WebToken(copy(text)),
            Self::WebRequiresLeader => ParsedField::WebRequiresLeader,
            Self::Origin => ParsedField::Origin,
            Self::ExpectsContinue => ParsedField::ExpectsContinue,
            Self::Library(library) => ParsedField::Library(library),
            Self::Malformed => ParsedField::Malformed,
            Self::Ignored => ParsedField::Ignored,
        }
    }
}

impl ParsedField {
    fn is_pseudo(&self) -> bool {
        matches!(self, Self::Method { .. } | Self::Path(_) | Self::Scheme | Self::Authority(_))
    }
}

/// Whether a content type is `application/grpc` or `application/grpc+proto`, with or without parameters.
fn is_grpc(value: &[u8]) -> bool {
    let Some(rest) = value.strip_prefix(b"application/grpc") else { return false };
    let rest = rest.strip_prefix(b"+proto").unwrap_or(rest);
    matches!(rest.first(), None | Some(b';' | b' '))
}

/// Parses a `grpc-timeout`: 1 to 8 digits and a unit.
pub(crate) fn parse_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = digits.iter().fold(0_u64, |number, digit| number * 10 + u64::from(digit - b'0'));
    match unit {
        b'H' => Some(Duration::from_secs(number * 3600)),
        b'M' => Some(Duration::from_secs(number * 60)),
        b'S' => Some(Duration::from_secs(number)),
        b'm' => Some(Duration::from_millis(number)),
        b'u' => Some(Duration::from_micros(number)),
        b'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::http2::hpack::decoder::Decoder;

    use super::*;

    fn literal(first: u8, name: &[u8], value: &[u8]) -> Vec<u8> {
        [&[first, name.len() as u8], name, &[value.len() as u8], value].concat()
    }

    /// `:method POST`, `:scheme http`, `:path /a`. The path enters the table.
    const REQUEST: &[u8] = b"\x83\x86\x44\x02/a";

    #[test]
    fn a_request_is_decoded_from_literals_and_indexes() {
        let mut decoder = Decoder::<RequestFields>::new(4096);
        let block = [
            REQUEST,
            &literal(0x40, b"te", b"trailers"),
            b"\x5f\x10application/grpc",
            &literal(0x40, b"grpc-timeout", b"5S"),
        ]
        .concat();
        let first = decoder.decode(&block).expect("valid literals");
        let again =
            decoder.decode(&[0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe]).expect("indexes of existing entries");
        for fields in [first, again] {
            assert!(fields.is_request());
            assert_eq!(fields.path.as_deref(), Some("/a"));
            assert_eq!((fields.is_post, fields.is_grpc), (Some(true), Some(true)));
            assert_eq!(fields.timeout, Some(Ok(Duration::from_secs(5))));
            assert_eq!(fields.list_bytes, 6 * 32 + 11 + 11 + 7 + 10 + 28 + 14);
        }
    }

    #[test]
    fn malformed_requests() {
        let cases = [
            ("no path", vec![0x83, 0x86]),
            ("no method", [&[0x86][..], b"\x44\x02/a"].concat()),
            ("no scheme", [&[0x83][..], b"\x44\x02/a"].concat()),
            ("an empty path", vec![0x83, 0x86, 0x04, 0]),
            ("two methods", [&[0x82][..], REQUEST].concat()),
            ("a status", [&[0x88][..], REQUEST].concat()),
            ("an unknown pseudo-header", [&literal(0, b":a", b"b")[..], REQUEST].concat()),
            ("a pseudo-header after a regular field", [&literal(0, b"a", b"b")[..], REQUEST].concat()),
            ("uppercase letters", [REQUEST, &literal(0, b"A", b"b")].concat()),
            ("a connection-specific field", [REQUEST, &literal(0, b"connection", b"close")].concat()),
            ("te", [REQUEST, &literal(0, b"te", b"gzip")].concat()),
            ("a newline", [REQUEST, &literal(0, b"a", b"b\nc")].concat()),
            ("an invalid length", [REQUEST, &literal(0, b"content-length", b"x")].concat()),
        ];
        for (name, block) in cases {
            let fields = Decoder::<RequestFields>::new(4096).decode(&block).expect("a valid header block");
            assert!(!fields.is_request(), "{name}");
            assert!(!fields.are_trailers(), "{name}");
        }
    }

    #[test]
    fn trailers_timeouts_and_encodings() {
        let mut decoder = Decoder::<RequestFields>::new(4096);
        assert!(decoder.decode(&literal(0, b"x-sum", b"1")).expect("a valid header block").are_trailers());
        let block =
            [REQUEST, &literal(0, b"grpc-timeout", b"soon"), &literal(0, b"grpc-encoding", b"gzip")].concat();
        let fields = decoder.decode(&block).expect("a valid header block");
        assert!(fields.is_request());
        assert_eq!(fields.timeout, Some(Err("soon".into())));
        assert_eq!(fields.encoding.as_deref(), Some("gzip"));
        let block = [REQUEST, &literal(0, b"grpc-encoding", b"identity")].concat();
        assert_eq!(decoder.decode(&block).expect("a valid header block").encoding, None);
    }

    #[test]
    fn a_token_takes_precedence_over_authorization() {
        let (token, bearer) = (literal(0, b"token", b"t"), literal(0, b"authorization", b"Bearer b"));
        for (first, second, expected) in
            [(&token, &bearer, "t"), (&bearer, &token, "t"), (&bearer, &bearer, "b")]
        {
            let fields = Decoder::<RequestFields>::new(4096).decode(&[REQUEST, first, second].concat());
            assert_eq!(fields.expect("a valid header block").token.as_deref(), Some(expected));
        }
    }

    #[test]
    fn timeouts() {
        let good = [
            ("10S", Duration::from_secs(10)),
            ("1H", Duration::from_secs(3600)),
            ("2M", Duration::from_secs(120)),
            ("99999999m", Duration::from_millis(99_999_999)),
            ("5u", Duration::from_micros(5)),
            ("0n", Duration::ZERO),
        ];
        for (text, time) in good {
            assert_eq!(parse_timeout(text.as_bytes()), Some(time), "{text}");
        }
        for text in ["", "S", "10", "123456789S", "-1S", "1.5S", "10s", "10 S", "10SS"] {
            assert_eq!(parse_timeout(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn content_types() {
        for text in ["application/grpc", "application/grpc+proto", "application/grpc; charset=utf-8"] {
            assert!(is_grpc(text.as_bytes()), "{text}");
        }
        for text in ["application/json", "application/grpc+json", "application/grpc-web", "text/plain"] {
            assert!(!is_grpc(text.as_bytes()), "{text}");
        }
    }
}
