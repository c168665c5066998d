//! An HTTP response. Its header fields never contain text from the request.

/// The status codes that are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Ok,
    BadRequest,
    Unauthorized,
    NotFound,
    MethodNotAllowed,
    RequestTimeout,
    Misdirected,
    TooManyRequests,
    HeadTooLarge,
    Unavailable,
    /// A status of the gateway, with the rest of its status line.
    Other(&'static str),
}

impl Code {
    /// The three digits.
    pub(crate) fn digits(self) -> &'static str {
        &self.text()[..3]
    }

    /// The rest of the status line.
    fn text(self) -> &'static str {
        match self {
            Self::Ok => "200 OK",
            Self::BadRequest => "400 Bad Request",
            Self::Unauthorized => "401 Unauthorized",
            Self::NotFound => "404 Not Found",
            Self::MethodNotAllowed => "405 Method Not Allowed",
            Self::RequestTimeout => "408 Request Timeout",
            Self::Misdirected => "421 Misdirected Request",
            Self::TooManyRequests => "429 Too Many Requests",
            Self::HeadTooLarge => "431 Request Header Fields Too Large",
            Self::Unavailable => "503 Service Unavailable",
            Self::Other(text) => text,
        }
    }
}

/// A response with its whole body.
pub(crate) struct Response {
    pub(crate) code: Code,
    pub(crate) content_type: &'static str,
    /// The Content-Security-Policy.
    pub(crate) policy: &'static str,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn new(code: Code, content_type: &'static str, body: String) -> Self {
        Self { code, content_type, policy: "default-src 'none'", body }
    }

    /// Plain text, to which a line break is appended.
    pub(crate) fn text(code: Code, text: impl std::fmt::Display) -> Self {
        Self::new(code, "text/plain; charset=utf-8", format!("{text}\n"))
    }

    pub(crate) fn json(code: Code, value: &impl serde::Serialize) -> Self {
        Self::new(code, "application/json", serde_json::to_string(value).expect("all keys are strings"))
    }

    /// The header fields that both versions of HTTP have.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let of_status = match self.code {
            Code::Unauthorized => Some(("WWW-Authenticate", "Basic realm=\"distribKV\"")),
            Code::MethodNotAllowed => Some(("Allow", "GET, HEAD")),
            _ => None,
        };
        of_status.into_iter().chain([
            ("Content-Type", self.content_type),
            ("Cache-Control", "no-store"),
            ("X-Content-Type-Options", "nosniff"),
            ("Content-Security-Policy", self.policy),
        ])
    }

    /// Encodes everything before the body, for HTTP/1.1.
    pub(crate) fn head(&self, keep_alive: bool) -> String {
        self.head_with(&format!("Content-Length: {}\r\n", self.body.len()), keep_alive)
    }

    /// Like [`Self::head`], with the line that frames another body. Without one, it ends with the connection.
    pub(crate) fn head_with(&self, framing: &str, keep_alive: bool) -> String {
        let mut head = format!("HTTP/1.1 {}\r\n", self.code.text());
        for (name, value) in self.fields() {
            head.extend([name, ": ", value, "\r\n"]);
        }
        head.extend([framing, "Connection: ", if keep_alive { "keep-alive" } else { "close" }, "\r\n\r\n"]);
        head
    }
}
