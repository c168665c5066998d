//! One bucket of S3 on loopback, as strict as the providers together: uploads need a signed checksum, parts
//! must be equal, and there is no bulk delete. It does not verify signatures.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use distribkv_archive::store::Store;
use distribkv_archive::time::Time;
use md5::{Digest as _, Md5};

use crate::processes::WAIT_MAX;

/// Its objects have keys that start with `prod/`.
pub const URL: &str = "s3://bucket/prod";
const SLICE_BYTES: usize = 64 << 10;
const METADATA: &str = "x-amz-meta-";

type Fields = BTreeMap<String, String>;
type Hook = Arc<dyn Fn(&Request) -> Action + Send + Sync>;

#[derive(Clone, Debug)]
pub struct Request {
    /// LIST, GET, HEAD, PUT, DELETE, BEGIN, PART, COMPLETE, ABORT or POST.
    pub kind: String,
    /// For a listing, its prefix.
    pub key: String,
    pub query: Fields,
    pub headers: Fields,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Serve,
    /// Answers with a status and a code.
    Fail(u16, &'static str),
    /// Executes the request, and closes the connection.
    LoseAnswer,
    /// Sends this percentage of the answer, and waits until the client leaves.
    Stall(usize),
    /// Pauses after each 64 KiB, in both directions.
    Slow(Duration),
    RangeWith200,
    IgnoreRange,
}

#[derive(Clone)]
pub struct Object {
    pub bytes: Bytes,
    pub written: Time,
    metadata: Fields,
}

#[derive(Default)]
pub struct BucketState {
    pub objects: BTreeMap<String, Object>,
    /// The metadata and the parts of each unfinished upload.
    pub uploads: BTreeMap<String, (Fields, BTreeMap<usize, Bytes>)>,
    pub log: Vec<Request>,
    pub page_entries: usize,
    /// Added to the time of new objects.
    pub clock_offset_ms: i64,
    hook: Option<Hook>,
    begun: usize,
    is_stopped: bool,
}

pub struct S3Mock {
    address: SocketAddr,
    state: Arc<Mutex<BucketState>>,
}

impl S3Mock {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let state = Arc::new(Mutex::new(BucketState { page_entries: 1000, ..BucketState::default() }));
        let mock = Self { address: listener.local_addr().expect("it is bound"), state: Arc::clone(&state) };
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !lock(&state).is_stopped) {
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&stream, &state));
            }
        });
        mock
    }

    pub fn state(&self) -> MutexGuard<'_, BucketState> {
        lock(&self.state)
    }

    /// The hook runs on the thread of each request, so it may block to delay it.
    pub fn on_request(&self, hook: impl Fn(&Request) -> Action + Send + Sync + 'static) {
        self.state().hook = Some(Arc::new(hook));
    }

    pub fn requests(&self, kind: &str) -> Vec<Request> {
        self.state().log.iter().filter(|it| it.kind == kind).cloned().collect()
    }

    pub fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL_S3", format!("http://{}", self.address)),
            ("AWS_ACCESS_KEY_ID", "static-id".into()),
            ("AWS_SECRET_ACCESS_KEY", "static-key".into()),
            ("AWS_EC2_METADATA_DISABLED", "true".into()),
        ]
    }

    pub fn store(&self) -> Store {
        Store::open_with(Path::new(URL), self.variables()).expect("valid settings")
    }
}

impl Drop for S3Mock {
    fn drop(&mut self) {
        self.state().is_stopped = true;
        // This wakes the listener.
        let _ = TcpStream::connect(self.address);
    }
}

fn lock(state: &Mutex<BucketState>) -> MutexGuard<'_, BucketState> {
    state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn serve(mut stream: &TcpStream, state: &Mutex<BucketState>) -> io::Result<()> {
    stream.set_read_timeout(Some(WAIT_MAX))?;
    // A large buffer would hide a slow reader from the client.
    rustix::net::sockopt::set_socket_recv_buffer_size(stream, 4 * SLICE_BYTES)?;
    let mut reader = BufReader::new(stream);
    let request = read_head(&mut reader).ok_or(io::ErrorKind::UnexpectedEof)?;
    lock(state).log.push(request.clone());
    let hook = lock(state).hook.clone();
    let action = hook.map_or(Action::Serve, |hook| hook(&request));
    let pause = if let Action::Slow(pause) = action { pause } else { Duration::ZERO };
    let mut body = vec![0; request.headers.get("content-length").map_or(0, |it| number(it))];
    for slice in body.chunks_mut(SLICE_BYTES) {
        reader.read_exact(slice)?;
        thread::sleep(pause);
    }
    let Answer { status, headers, body } = match action {
        Action::Fail(status, code) => error(status, code),
        _ if matches!(&*request.kind, "PUT" | "PART") && !has_checksum(&request, &body) => {
            error(400, "InvalidRequest")
        }
        _ => lock(state).execute(&request, body.into(), action),
    };
    let length = body.len();
    let head =
        format!("HTTP/1.1 {status} -\r\nConnection: close\r\nETag: \"0\"\r\nContent-Length: {length}\r\n");
    let body = if request.kind == "HEAD" { Bytes::new() } else { body };
    let answer = [head.as_bytes(), headers.as_bytes(), b"\r\n", &body].concat();
    match action {
        Action::LoseAnswer => {}
        Action::Stall(percent) => {
            stream.write_all(&answer[..answer.len() * percent / 100])?;
            reader.fill_buf()?;
        }
        _ => {
            for slice in answer.chunks(SLICE_BYTES) {
                stream.write_all(slice)?;
                thread::sleep(pause);
            }
        }
    }
    Ok(())
}

fn has_checksum(request: &Request, body: &[u8]) -> bool {
    request.headers.get("content-md5") == Some(&BASE64_STANDARD.encode(Md5::digest(body)))
        && request.headers["authorization"].contains("content-md5")
}

fn read_head(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut lines = reader.lines().map_while(Result::ok).take_while(|it| !it.is_empty());
    let first = lines.next()?;
    let (method, target) = first.strip_suffix(" HTTP/1.1")?.split_once(" /bucket")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = query.split('&').filter_map(|it| it.split_once('='));
    let query: Fields = query.map(|(name, value)| (name.into(), decode(value))).collect();
    let headers =
        lines.filter_map(|it| it.split_once(": ").map(|(name, it)| (name.to_lowercase(), it.into())));
    let kind = match (method, query.contains_key("uploadId")) {
        ("GET", _) if query.contains_key("list-type") => "LIST",
        ("POST", _) if query.contains_key("uploads") => "BEGIN",
        ("PUT", true) => "PART",
        ("POST", true) => "COMPLETE",
        ("DELETE", true) => "ABORT",
        _ => method,
    };
    let key = query.get("prefix").cloned().unwrap_or_else(|| decode(path.trim_start_matches('/')));
    Some(Request { kind: kind.into(), key, query, headers: headers.collect() })
}

/// Only for ASCII.
fn decode(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut pieces = text.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        decoded.push(u8::from_str_radix(&piece[..2], 16).expect("two digits").into());
        decoded += &piece[2..];
    }
    decoded
}

fn number(text: &str) -> usize {
    text.parse().expect("a number")
}

struct Answer {
    status: u16,
    headers: String,
    body: Bytes,
}

fn ok(body: impl Into<Bytes>) -> Answer {
    Answer { status: 200, headers: String::new(), body: body.into() }
}

fn error(status: u16, code: &str) -> Answer {
    Answer { status, ..ok(format!("<Error><Code>{code}</Code><Message>refused</Message></Error>")) }
}

impl BucketState {
    pub fn insert(&mut self, key: &str, bytes: impl Into<Bytes>) -> &mut Object {
        let written = Time(Time::now().0.saturating_add_signed(self.clock_offset_ms));
        let object = Object { bytes: bytes.into(), written, metadata: Fields::new() };
        self.objects.entry(key.into()).insert_entry(object).into_mut()
    }

    fn execute(&mut self, request: &Request, body: Bytes, action: Action) -> Answer {
        let id = request.query.get("uploadId").map_or("", String::as_str);
        match (&*request.kind, self.uploads.get_mut(id)) {
            ("LIST", _) => return self.list(request),
            ("GET" | "HEAD", _) => return self.get(request, action),
            ("PUT", _) => _ = self.insert(&request.key, body),
            ("DELETE", _) => _ = self.objects.remove(&request.key),
            ("ABORT", _) => _ = self.uploads.remove(id),
            ("BEGIN", _) => {
                self.begun += 1;
                let mut metadata = request.headers.clone();
                metadata.retain(|name, _| name.starts_with(METADATA));
                self.uploads.insert(self.begun.to_string(), (metadata, BTreeMap::new()));
                return ok(format!("<Result><UploadId>{}</UploadId></Result>", self.begun));
            }
            ("PART", Some((_, parts))) => _ = parts.insert(number(&request.query["partNumber"]), body),
            ("COMPLETE", Some(upload)) => {
                let (metadata, parts) = std::mem::take(upload);
                let parts = Vec::from_iter(parts.into_values());
                if parts.iter().rev().skip(1).any(|it| it.len() != parts[0].len())
                    || String::from_utf8_lossy(&body).matches("<Part>").count() != parts.len()
                {
                    return error(400, "InvalidPart");
                }
                self.uploads.remove(id);
                self.insert(&request.key, parts.concat()).metadata = metadata;
                return ok("<Result><ETag>0</ETag></Result>");
            }
            ("PART" | "COMPLETE", None) => return error(404, "NoSuchUpload"),
            _ => return error(501, "NotImplemented"),
        }
        ok("")
    }

    fn get(&self, request: &Request, action: Action) -> Answer {
        let Some(Object { bytes, written, metadata }) = self.objects.get(&request.key) else {
            return error(404, "NoSuchKey");
        };
        let date = chrono::DateTime::from_timestamp_millis(written.0.cast_signed()).expect("a date");
        let mut headers = format!("Last-Modified: {}\r\n", date.format("%a, %d %b %Y %T GMT"));
        headers.extend(metadata.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
        let range = request.headers.get("range").and_then(|it| it.strip_prefix("bytes=")?.split_once('-'));
        match (range, action) {
            (None, _) | (_, Action::IgnoreRange) => Answer { headers, ..ok(bytes.clone()) },
            (Some((first, _)), _) if number(first) >= bytes.len() => error(416, "InvalidRange"),
            (Some((first, last)), _) => {
                let (first, last) = (number(first), number(last).min(bytes.len() - 1));
                headers += &format!("Content-Range: bytes {first}-{last}/{}\r\n", bytes.len());
                let status = if matches!(action, Action::RangeWith200) { 200 } else { 206 };
                Answer { status, headers, body: bytes.slice(first..=last) }
            }
        }
    }

    fn list(&self, Request { key: prefix, query, .. }: &Request) -> Answer {
        let token = query.get("continuation-token").map(|it| BASE64_STANDARD.decode(it).expect("a token"));
        let mut entries = BTreeMap::new();
        for (key, object) in self.objects.iter().filter(|(key, _)| Some(*key) > query.get("start-after")) {
            match key.strip_prefix(prefix).map(|rest| rest.find('/')) {
                Some(Some(slash)) if query.contains_key("delimiter") => {
                    entries.insert(&key[..=prefix.len() + slash], None)
                }
                Some(_) => entries.insert(key, Some(object)),
                None => continue,
            };
        }
        let mut entries = entries.into_iter().filter(|(key, _)| Some(key.as_bytes()) >= token.as_deref());
        let (mut objects, mut folders) = (String::new(), String::new());
        for (key, object) in entries.by_ref().take(self.page_entries) {
            let key = key.replace('&', "&amp;").replace('<', "&lt;").replace('\u{1}', "&#x1;");
            if let Some(Object { bytes, written, .. }) = object {
                let fields = format!("<Size>{}</Size><LastModified>{written}</LastModified>", bytes.len());
                objects += &format!("<Contents><Key>{key}</Key>{fields}</Contents>");
            } else {
                folders += &format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
            }
        }
        let next = entries.next().map_or_else(String::new, |(key, _)| {
            format!("<NextContinuationToken>{}</NextContinuationToken>", BASE64_STANDARD.encode(key))
        });
        ok(format!("<ListBucketResult>{next}{objects}{folders}</ListBucketResult>"))
    }
}
