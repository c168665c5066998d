//! Fuzzes the etcd keyspace. The input is a sequence of pieces, each a length byte and that many bytes. A
//! piece is decoded as an outcome, as an entry of a table and as a command. Commands are applied, and the
//! resulting state must merge into a table, which checks its totals.

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId, Term};
use distribkv_state::engine::table::EntryRef;
use distribkv_state::engine::{Merge, MergeStep, NoBlocks};
use distribkv_state::kv::{Config, Limits};
use distribkv_state::mvcc::{
    Answer, Command, MirrorStatus, MvccState, Progress, Refusal, decode_outcome, describe, encode_outcome,
};

/// Runs one input.
pub fn run(mut data: &[u8]) {
    let [mut state, mut unlimited] =
        [(); 2].map(|()| MvccState::new(Config::new(ShardId(8), Limits::DEFAULT)));
    while let Some((length, rest)) = data.split_first() {
        let piece;
        (piece, data) = rest.split_at(rest.len().min(usize::from(*length)));
        let ((key, value), at) = (piece.split_at(piece.len() / 4), Revision(2));
        let _ =
            describe(&EntryRef { key, value, create_revision: at, mod_revision: at, version: 1, digest: 0 });
        if let Ok(outcome) = decode_outcome(Bytes::copy_from_slice(piece)) {
            let mut encoded = Vec::new();
            encode_outcome(&outcome, &mut encoded);
            assert_eq!(encoded, piece, "an outcome has one encoding");
        }
        if let Ok(status) = MirrorStatus::decode(Bytes::copy_from_slice(piece)) {
            assert_eq!(status.encode(), piece, "a status has one encoding");
        }
        if let Ok(command) = Command::decode(Bytes::copy_from_slice(piece)) {
            let mut encoded = Vec::new();
            command.encode(&mut encoded);
            assert_eq!(encoded, piece, "a command has one encoding");
            let digest = state.digest();
            // A command that passes its limits does the same as one without them.
            let outcome = apply(&mut state, &command);
            let has_limits = matches!(command, Command::Limited(_));
            match outcome {
                Err(Refusal::TooMuchWork | Refusal::NotPermitted) => {
                    assert!(has_limits, "only limits refuse this way")
                }
                Err(Refusal::ChangeTooLarge | Refusal::AnswerTooLarge { .. }) if has_limits => {}
                _ => assert_eq!(outcome, apply(&mut unlimited, command.inner())),
            }
            assert!(outcome.is_ok() || state.digest() == digest);
        }
    }
    let mut merge = Merge::new(state.freeze(Term(1), Bytes::new()), None, 1);
    while merge.step(4096).expect("the entries have the totals of the state") != MergeStep::Done {
        while merge.take_output().is_some() {}
    }
}

fn apply(state: &mut MvccState, command: &Command) -> Result<Answer, Refusal> {
    let index = state.applied().next();
    loop {
        match state.apply(index, command, &mut NoBlocks) {
            Progress::Done(outcome) => return outcome,
            Progress::Again => {}
            Progress::Missing(handles) => panic!("a state without a table needs {handles:?}"),
        }
    }
}
