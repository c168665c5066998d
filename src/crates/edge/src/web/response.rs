//! An HTTP/1.1 response. Its header fields never contain text from the request.

/// The status codes that are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Ok,
    BadRequest,
    Unauthorized,
    NotFound,
    MethodNotAllowed,
    RequestTimeout,
    TooManyRequests,
    HeadTooLarge,
    Unavailable,
    /// A status of the gateway, with the rest of its status line.
    Other(&'static str),
}

impl Code {
    /// The rest of the status line, and the header field that the status requires.
    fn text(self) -> &'static str {
        match self {
            Self::Ok => "200 OK",
            Self::BadRequest => "400 Bad Request",
            Self::Unauthorized => "401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"distribKV\"",
            Self::NotFound => "404 Not Found",
            Self::MethodNotAllowed => "405 Method Not Allowed\r\nAllow: GET, HEAD",
            Self::RequestTimeout => "408 Request Timeout",
            Self::TooManyRequests => "429 Too Many Requests",
            Self::HeadTooLarge => "431 Request Header Fields Too Large",
            Self::Unavailable => "503 Service Unavailable",
            Self::Other(text) => text,
        }
    }
}

/// A response with its whole body.
pub(crate) struct Response {
    pub(super) code: Code,
    pub(super) content_type: &'static str,
    /// The Content-Security-Policy.
    pub(super) policy: &'static str,
    pub(super) body: String,
}

impl Response {
    pub(super) fn new(code: Code, content_type: &'static str, body: String) -> Self {
        Self { code, content_type, policy: "default-src 'none'", body }
    }

    /// Plain text, to which a line break is appended.
    pub(crate) fn text(code: Code, text: impl std::fmt::Display) -> Self {
        Self::new(code, "text/plain; charset=utf-8", format!("{text}\n"))
    }

    pub(super) fn json(code: Code, value: &impl serde::Serialize) -> Self {
        Self::new(code, "application/json", serde_json::to_string(value).expect("all keys are strings"))
    }

    /// Encodes everything before the body.
    pub(super) fn head(&self, keep_alive: bool) -> String {
        self.head_with(&format!("Content-Length: {}\r\n", self.body.len()), keep_alive)
    }

    /// Like [`Self::head`], with the line that frames another body. Without one, it ends with the connection.
    pub(super) fn head_with(&self, framing: &str, keep_alive: bool) -> String {
        format!(
            "HTTP/1.1 {}\r\nContent-Type: {}\r\n{framing}Connection: {}\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
             Content-Security-Policy: {}\r\n\r\n",
            self.code.text(),
            self.content_type,
            if keep_alive { "keep-alive" } else { "close" },
            self.policy,
        )
    }
}
