//! Answers with any number of keys in key order: that of a Range, and the previous keys of a large delete.
//!
//! A message begins with its length. So a first pass reads all [pages], and keeps them encoded
//! while memory is free. Of the others it only adds up the lengths. They are read again as they are sent.

use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_client::wire::{etcdserverpb as pb, mvccpb};
use distribkv_env::Env;
use distribkv_shard::route::call::{Consistency, Failure, FailureKind};
use distribkv_state::auth::Action;
use distribkv_state::mvcc::{
    Answer, Command, DeleteRange, KeyRange, KeyValue, OpResult, PinnedRead, Range, Refusal,
};
use prost::Message;
use prost::encoding::message;

use super::call::{Call, Finish, Response};
use super::convert::{key_value, signed};
use super::large_reads;
use super::pages::{self, Pages};
use super::request::SHORT_ANSWER_BYTES;
use crate::call::{Answers, Reply};
use crate::grpc::{CallError, Status, etcd_error as error};
use crate::keyspace::Store;
use crate::limits::budget::Reservation;

/// The numbers of the fields `RangeResponse.kvs` and `DeleteRangeResponse.prev_kvs`.
const KVS_FIELD: u32 = 2;
const PREVIOUS_FIELD: u32 = 3;
/// The keys of one message. Protobuf allows 2 GiB with the other fields.
const LIST_BYTES_MAX: usize = i32::MAX as usize - 1024;

/// The answer of a call that names keys.
pub(super) enum KvResponse {
    Whole(Response),
    List(Box<List>),
}

impl KvResponse {
    /// Its memory that no reservation covers.
    pub(super) fn unreserved_bytes(&self) -> usize {
        match self {
            Self::Whole(Response { frame, reserved: None }) => frame.len(),
            Self::Whole(_) | Self::List(_) => 0,
        }
    }
}

/// A message whose keys are sent in parts.
#[derive(Default)]
pub(super) struct List {
    field: u32,
    /// The encoded fields before and after the keys.
    head: Vec<u8>,
    tail: Vec<u8>,
    /// The length of all encoded keys.
    bytes: usize,
    kept: VecDeque<(Bytes, Reservation)>,
    /// The pages that follow the kept ones.
    rest: Option<Pages>,
    page_memory: Option<Reservation>,
}

/// Answers a Range in key order.
pub(super) async fn range<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    range: Range,
    consistency: Consistency,
) -> Result<KvResponse, Status> {
    let mut pages = Pages::new(range.clone(), consistency, call.pin());
    let (mut list, mut header) = (List { field: KVS_FIELD, ..List::default() }, None);
    // A short first page needs no reservation.
    if let Ok(first) = pages.next_within(call, SHORT_ANSWER_BYTES).await? {
        header = call.header(&first);
        let (kvs, more, count) = (messages(first.value.kvs), first.value.has_more, signed(first.value.count));
        if pages.is_complete() {
            return Response::of(&pb::RangeResponse { header, kvs, more, count }).map(KvResponse::Whole);
        }
        let bytes = message::encoded_len_repeated(KVS_FIELD, &kvs);
        if let Some(memory) = call.budget.try_reserve_spare(bytes) {
            list.bytes = bytes;
            list.kept.push_back((encode(KVS_FIELD, &kvs, bytes), memory));
        } else {
            // Thousands of lists may wait for memory, so this one keeps nothing and starts again.
            (pages, header) = (Pages::new(range, consistency, call.pin()), None);
        }
    }
    let mut totals = list.measure(call, pages).await?;
    let header = header.or(totals.header.take());
    list.head = pb::RangeResponse { header, ..Default::default() }.encode_to_vec();
    list.tail = totals.encode_to_vec();
    Ok(KvResponse::List(Box::new(list)))
}

/// Deletes keys whose previous versions exceed the answer of a change. They are read from the history.
pub(super) async fn delete<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    keys: KeyRange,
) -> Result<KvResponse, Status> {
    let pin = call.pin();
    let page_memory = Some(pages::reserve(call).await?);
    call.read(PinnedRead::Follow.with(&pin), Consistency::Linearizable).await?;
    let delete = DeleteRange { keys: keys.clone(), wants_previous: false };
    let served = call.change(Command::DeleteRange(delete)).await?;
    let Answer::Op(OpResult::DeleteRange { revision, deleted, .. }) = served.value else {
        return Err(error::mismatch());
    };
    let (header, prev_kvs) = (call.header(&served), Vec::new());
    let head = pb::DeleteRangeResponse { header, deleted: signed(deleted), prev_kvs }.encode_to_vec();
    let mut list = List { field: PREVIOUS_FIELD, head, page_memory, ..List::default() };
    // The command needed only the permission to write.
    call.authorize(|rights| rights.range(Action::Read, &keys)).map_err(|_| outcome_unknown())?;
    if deleted > 0 {
        let before = Range { keys, revision: Some(Revision(revision.0 - 1)), ..Range::default() };
        let pages = Pages::new(before, Consistency::Stale, pin);
        list.measure(call, pages).await.map_err(|_| outcome_unknown())?;
    }
    Ok(KvResponse::List(Box::new(list)))
}

/// Once the keys are deleted, no error may claim that the call had no effect.
fn outcome_unknown() -> Status {
    error::of_failure(&Failure::of(FailureKind::OutcomeUnknown))
}

fn messages(kvs: Vec<KeyValue>) -> Vec<mvccpb::KeyValue> {
    kvs.into_iter().map(key_value).collect()
}

fn encode(field: u32, kvs: &[mvccpb::KeyValue], bytes: usize) -> Bytes {
    let mut encoded = Vec::with_capacity(bytes);
    message::encode_repeated(field, kvs, &mut encoded);
    encoded.into()
}

impl List {
    /// Makes the first pass. Returns the answer of the Range without its keys.
    async fn measure<E: Env, S: Store>(
        &mut self,
        call: &Call<'_, E, S>,
        mut pages: Pages,
    ) -> Result<pb::RangeResponse, Status> {
        if self.page_memory.is_none() {
            self.page_memory = Some(pages::reserve(call).await?);
        }
        let (mut totals, mut borrowed_bytes) = (pb::RangeResponse::default(), 0);
        while !pages.is_complete() {
            let start = pages.clone();
            let (page, _memory) = pages.next(call).await?;
            totals.header = totals.header.or(call.header(&page));
            (totals.more, totals.count) = (page.value.has_more, signed(page.value.count));
            let kvs = messages(page.value.kvs);
            let bytes = message::encoded_len_repeated(self.field, &kvs);
            self.bytes += bytes;
            if self.bytes > LIST_BYTES_MAX {
                return Err(error::of_refusal(Refusal::AnswerTooLarge { bytes: self.bytes as u64 }));
            }
            if self.rest.is_some() {
                continue;
            }
            // The first page has chosen the revision, so it cannot be read again.
            let memory = match large_reads::try_reserve(call, bytes) {
                None if self.kept.is_empty() => {
                    borrowed_bytes = bytes.min(pages::PAGE_BYTES_MAX);
                    Some(call.budget.force_reserve(bytes - borrowed_bytes))
                }
                memory if self.kept.is_empty() || self.bytes <= call.options().answer_bytes_max => memory,
                _ => None,
            };
            match memory {
                Some(memory) => self.kept.push_back((encode(self.field, &kvs, bytes), memory)),
                None => self.rest = Some(start),
            }
        }
        // A first page without memory of its own keeps that of the read, so further lists wait for it.
        if let (None, Some(memory)) = (&self.rest, &mut self.page_memory) {
            memory.shrink_to(borrowed_bytes);
        }
        Ok(totals)
    }

    async fn send<E: Env, S: Store>(
        mut self,
        call: &Call<'_, E, S>,
        answers: &mut Answers<E>,
    ) -> Result<(), CallError> {
        let length = (self.head.len() + self.bytes + self.tail.len()) as u32;
        answers.send([&[0], &length.to_be_bytes()[..], &self.head].concat().into()).await?;
        while let Some((page, _memory)) = self.kept.pop_front() {
            self.bytes -= page.len();
            call.send(answers, page).await?;
        }
        while let Some(pages) = self.rest.as_mut().filter(|pages| !pages.is_complete()) {
            let (page, _memory) = answers.unless_gone(pages.next(call)).await?;
            let kvs = messages(page.value.kvs);
            let page = encode(self.field, &kvs, message::encoded_len_repeated(self.field, &kvs));
            drop(kvs);
            self.bytes = self.bytes.checked_sub(page.len()).ok_or_else(error::mismatch)?;
            call.send(answers, page).await?;
        }
        if self.bytes > 0 {
            return Err(error::mismatch().into());
        }
        answers.send(self.tail.into()).await
    }
}

impl Finish for KvResponse {
    async fn finish<E: Env, S: Store>(self, call: &Call<'_, E, S>, reply: Reply) {
        let list = match self {
            Self::Whole(response) => return response.finish(call, reply).await,
            Self::List(list) => list,
        };
        let Ok(mut answers) = reply.start(call.scope, Some(call.due_late())) else { return };
        // No status can follow a part of a message. Dropping the stream resets it.
        if Box::pin(list.send(call, &mut answers)).await.is_ok() {
            answers.finish(Ok(()));
        }
    }
}
