//! The etcd watchers of the test server. They get the events of all keys from their creation on.

use bytes::Bytes;
use distribkv_client::wire::etcdserverpb::watch_request::RequestUnion;
use distribkv_client::wire::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use distribkv_client::wire::mvccpb::{Event, KeyValue};
use h2::SendStream;
use prost::Message as _;

use crate::testing::server::framed;

#[derive(Default)]
pub struct Watchers {
    /// The event of this revision is not sent.
    pub skip_revision: u64,
    /// All watchers are cancelled instead of getting the event of this revision.
    pub cancel_revision: u64,
    /// The start revision of each request.
    pub start_revisions: Vec<i64>,
    streams: Vec<SendStream<Bytes>>,
}

impl Watchers {
    pub fn create(&mut self, request: Bytes, mut stream: SendStream<Bytes>, revision: u64) {
        let request = WatchRequest::decode(request).expect("loadgen sends valid requests").request_union;
        let Some(RequestUnion::CreateRequest(create)) = request else { panic!("{request:?}") };
        assert!(create.prev_kv, "{create:?}");
        self.start_revisions.push(create.start_revision);
        let header = Some(ResponseHeader { revision: revision as i64, ..Default::default() });
        let created = WatchResponse { header, created: true, ..Default::default() };
        if stream.send_data(framed(created.encode_to_vec()), false).is_ok() {
            self.streams.push(stream);
        }
    }

    pub fn notify(&mut self, key: &Bytes, value: &Bytes, revision: u64) {
        if self.streams.is_empty() || revision == self.skip_revision {
            return;
        }
        let kv = |mod_revision| {
            Some(KeyValue { key: key.clone(), value: value.clone(), mod_revision, ..Default::default() })
        };
        let event = Event { kv: kv(revision as i64), prev_kv: kv(1), ..Default::default() };
        let canceled = revision == self.cancel_revision;
        let events = if canceled { Vec::new() } else { vec![event] };
        let response = framed(WatchResponse { events, canceled, ..Default::default() }.encode_to_vec());
        self.streams.retain_mut(|stream| stream.send_data(response.clone(), false).is_ok());
    }
}
