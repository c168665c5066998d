//! The head of a request. `httparse` or the session of HTTP/2 parses it; this module interprets the fields.

use std::time::Duration;

use super::response::Code;
use crate::http2::{RequestFields, parse_timeout};

/// The most header fields of a request.
const FIELDS_MAX: usize = 100;

/// The head of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The method, such as `GET`.
    pub method: String,
    /// The path, without the query.
    pub path: String,
    /// The value of the `Authorization` field.
    pub authorization: Option<String>,
    /// Whether the next request may follow the head: the client wants that, and sends no body.
    pub keep_alive: bool,
    /// The length of the head.
    pub bytes: usize,
    query: String,
    pub(crate) body: Framing,
    /// Whether the client wants to send another request after this one and its body.
    pub(crate) is_persistent: bool,
    /// Whether the client knows chunks and interim responses.
    pub(crate) is_http_1_1: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
    /// Whether it has the field `Origin`, which browsers add to every POST.
    pub(crate) has_origin: bool,
    /// Whether it has etcd's metadata `hasleader`.
    pub(crate) requires_leader: bool,
    /// The fields `Grpc-Metadata-Token` and `Grpc-Timeout`. An invalid timeout is kept as text.
    pub(crate) token: Option<String>,
    pub(crate) timeout: Option<Result<Duration, String>>,
}

/// How the end of a request's body is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(usize),
    Chunked,
    /// The fields are malformed or contradict each other.
    Invalid,
}

/// Why a request is refused. The connection is closed afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadRequest {
    pub(crate) code: Code,
    pub(crate) reason: String,
}

impl Request {
    /// Parses the head at the start of `input`. `None`: it is incomplete, and shorter than `bytes_max`.
    ///
    /// # Errors
    /// The head is malformed or too large.
    pub fn parse(input: &[u8], bytes_max: usize) -> Result<Option<Self>, BadRequest> {
        let refuse = |code, reason| Err(BadRequest { code, reason });
        let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let mut head = httparse::Request::new(&mut fields);
        match head.parse(&input[..input.len().min(bytes_max)]) {
            Ok(httparse::Status::Complete(bytes)) => Ok(Some(Self::of(&head, bytes))),
            Ok(httparse::Status::Partial) if input.len() < bytes_max => Ok(None),
            Ok(httparse::Status::Partial) => {
                refuse(Code::HeadTooLarge, format!("the request head exceeds {bytes_max} bytes"))
            }
            Err(httparse::Error::TooManyHeaders) => {
                refuse(Code::HeadTooLarge, format!("the request has more than {FIELDS_MAX} header fields"))
            }
            Err(error) => refuse(Code::BadRequest, format!("malformed request: {error}")),
        }
    }

    fn of(head: &httparse::Request<'_, '_>, bytes: usize) -> Self {
        let values = |name: &'static str| {
            let fields = head.headers.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
            fields.map(|field| String::from_utf8_lossy(field.value))
        };
        let has_option = |option| {
            values("connection")
                .any(|list| list.split(',').any(|one| one.trim().eq_ignore_ascii_case(option)))
        };
        let has_value = |name, value| values(name).any(|found| found.trim().eq_ignore_ascii_case(value));
        let lengths: Vec<_> = values("content-length").collect();
        let body = match (values("transfer-encoding").count(), &lengths[..]) {
            (0, []) => Framing::Length(0),
            (0, [length, others @ ..])
                if length.bytes().all(|byte| byte.is_ascii_digit())
                    && others.iter().all(|other| other == length) =>
            {
                length.parse().map_or(Framing::Invalid, Framing::Length)
            }
            (1, []) if has_value("transfer-encoding", "chunked") => Framing::Chunked,
            _ => Framing::Invalid,
        };
        let is_persistent = !has_option("close") && (head.version == Some(1) || has_option("keep-alive"));
        let target = head.path.unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        // Proxies may send a whole URL.
        let path = match path.strip_prefix("http://").or_else(|| path.strip_prefix("https://")) {
            Some(rest) => rest.find('/').map_or("/", |start| &rest[start..]),
            None => path,
        };
        Self {
            method: head.method.unwrap_or_default().to_owned(),
            path: path.to_owned(),
            authorization: values("authorization").next().map(Into::into),
            keep_alive: is_persistent && body == Framing::Length(0),
            bytes,
            query: query.to_owned(),
            body,
            is_persistent,
            is_http_1_1: head.version == Some(1),
            expects_continue: head.version == Some(1) && has_value("expect", "100-continue"),
            has_origin: values("origin").next().is_some(),
            requires_leader: has_value("grpc-metadata-hasleader", "true"),
            token: values("grpc-metadata-token").find(|token| !token.is_empty()).map(Into::into),
            timeout: values("grpc-timeout")
                .find(|timeout| !timeout.is_empty())
                .map(|text| parse_timeout(text.as_bytes()).ok_or_else(|| text.into())),
        }
    }

    pub(crate) fn of_http2(fields: &RequestFields) -> Self {
        let target = fields.path.as_deref().unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let length = fields.content_length.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
        let timeout = fields.timeout.clone().map(|timeout| timeout.map_err(|text| text.to_string()));
        Self {
            method: fields.web.method.to_owned(),
            path: path.to_owned(),
            authorization: fields.web.authorization.as_deref().map(Into::into),
            keep_alive: true,
            bytes: fields.list_bytes,
            query: query.to_owned(),
            body: length.map_or(Framing::Chunked, Framing::Length),
            is_persistent: true,
            is_http_1_1: false,
            expects_continue: fields.web.expects_continue,
            has_origin: fields.web.has_origin,
            requires_leader: fields.web.requires_leader,
            token: fields.web.token.as_deref().map(Into::into),
            timeout: timeout.filter(|timeout| !timeout.as_ref().is_err_and(String::is_empty)),
        }
    }

    /// The values of a query parameter, as sent: all known values consist of unreserved characters.
    pub fn parameter(&self, name: &str) -> impl Iterator<Item = &str> {
        let pairs = self.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const HEAD: &str =
        "GET http://a:1/readyz?verbose&exclude=x&exclude=y HTTP/1.1\r\nAUTHORIZATION: b c\r\n\r\n";

    fn parsed(text: &str) -> Request {
        Request::parse(text.as_bytes(), 1000).expect("well formed").expect("complete")
    }

    #[test]
    fn the_target_and_the_fields_are_interpreted() {
        let request = parsed(HEAD);
        assert_eq!((request.path.as_str(), request.authorization.as_deref()), ("/readyz", Some("b c")));
        assert!(request.parameter("exclude").eq(["x", "y"]) && request.parameter("verbose").eq([""]));
        for (rest, keep_alive) in [
            ("1.1", true),
            ("1.1\r\nContent-Length: 0", true),
            ("1.1\r\nConnection: TE, Close", false),
            ("1.1\r\nContent-Length: 0\r\nContent-Length: 5", false),
            ("1.1\r\nTransfer-Encoding: chunked", false),
            ("1.0", false),
            ("1.0\r\nConnection: Keep-Alive", true),
        ] {
            assert_eq!(parsed(&format!("GET / HTTP/{rest}\r\n\r\n")).keep_alive, keep_alive, "{rest}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_head_ends_at_the_same_byte_however_it_arrives(
            changes in prop::collection::vec((0..HEAD.len(), any::<u8>()), 0..4),
            bytes_max in 1..3 * HEAD.len(),
        ) {
            let mut input = HEAD.repeat(2).into_bytes();
            changes.into_iter().for_each(|(at, byte)| input[at] = byte);
            match Request::parse(&input, bytes_max) {
                Ok(Some(request)) => for end in 0..input.len() {
                    let expected = (end >= request.bytes).then(|| request.clone());
                    prop_assert_eq!(Request::parse(&input[..end], bytes_max), Ok(expected));
                },
                Ok(None) => prop_assert!(input.len() < bytes_max),
                Err(error) => prop_assert!(error.reason.len() < 100, "the input is not repeated"),
            }
        }
    }
}
