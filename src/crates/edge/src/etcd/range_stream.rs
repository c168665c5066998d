//! `KV/RangeStream`: the answer of a Range in parts. The node holds one part at a time.

use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::Env;
use distribkv_state::mvcc::{Query, Range, RevisionBounds, Sort};

use super::call::{Call, encode};
use super::convert::{key_value, signed};
use super::pages::{self, Pages};
use super::request;
use crate::call::Answers;
use crate::grpc::{CallError, RawMessage, Status};
use crate::keyspace::Store;

pub(super) async fn send<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
    answers: &mut Answers<E>,
) -> Result<(), CallError> {
    let (request, _reserved) = message.decode::<pb::RangeRequest>()?;
    let consistency = request::consistency(request.serializable);
    let range = request::range(request)?;
    check_supported(&range)?;
    let query = Query::Range { range: range.clone(), bytes_max: 0 };
    answers.unless_gone(call.authorize_query(&query, consistency)).await?;
    let (mut pages, mut first_header) = (Pages::new(range, consistency, call.pin()), None);
    let _page_memory = answers.unless_gone(pages::reserve(call)).await?;
    while !pages.is_complete() {
        call.authorize(|rights| rights.query(&query))?;
        let (served, _memory) = answers.unless_gone(pages.next(call)).await?;
        let (header, count) = (*first_header.get_or_insert(call.header(&served)), signed(served.value.count));
        let kvs = served.value.kvs.into_iter().map(key_value).collect();
        let part = match pages.is_complete() {
            true => pb::RangeResponse { header, kvs, more: served.value.has_more, count },
            false => pb::RangeResponse { kvs, ..Default::default() },
        };
        call.send(answers, encode(&pb::RangeStreamResponse { range_response: Some(part) })?).await?;
    }
    Ok(())
}

fn check_supported(range: &Range) -> Result<(), Status> {
    if range.sort != Sort::default() {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    if [range.created, range.modified] != [RevisionBounds::default(); 2] {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}
