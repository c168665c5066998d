//! Why an import has stopped, and which of its lines are written.

use std::io;
use std::path::Path;

use distribkv_client::Error;

use crate::shared::failure::{Failure, UNAVAILABLE, UNKNOWN, USAGE};
use crate::shared::values::InvalidTtl;

/// Why a line cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum LineFault {
    #[error("cannot read it: {0}")]
    Read(io::Error),
    #[error("it is longer than {0} bytes")]
    TooLong(usize),
    #[error("{0}")]
    Encoding(&'static str),
    #[error("it is not a JSON object; `kvctl export` and `kvctl scan --output json` write the format")]
    NoObject,
    #[error(
        "it is JSON of etcdctl, whose `key` and `value` are in base64. Import that with `etcdctl get \
         --prefix '' -w json | jq -c '.kvs[]? | {{key_base64: .key, value_base64: (.value // \"\"), \
         lease}}' | kvctl import`"
    )]
    Etcdctl,
    #[error("the input ends in the middle of this line, so it was cut off")]
    CutOff,
    #[error("the object does not end on this line; `jq -c .` puts each object on one line")]
    Unfinished,
    /// The parser's message, which may quote the line.
    #[error("{0}")]
    Json(String),
    #[error("it has neither `key` nor `key_base64`")]
    NoKey,
    #[error("it has neither `value` nor `value_base64`; the output of --keys-only cannot be imported")]
    NoValue,
    #[error("it has both `{0}` and `{0}_base64`")]
    Both(&'static str),
    #[error("`{0}_base64` is not base64")]
    Base64(&'static str),
    #[error("the key is empty")]
    EmptyKey,
    #[error("`ttl_ms`: {0}")]
    Ttl(#[from] InvalidTtl),
    #[error("only native keys have a time to live; `jq -c 'del(.ttl_ms)'` removes it, so that the keys stay")]
    TtlInEtcd,
    #[error("the {field} has {bytes} bytes, and the limit is {bytes_max}")]
    TooLarge { field: &'static str, bytes: usize, bytes_max: usize },
}

/// Why an import has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    #[error("line {0}: {1}")]
    Line(u64, LineFault),
    /// The write that includes this line has failed.
    #[error("line {0}: {1}")]
    Write(u64, Error),
    #[error("interrupted")]
    Interrupted,
}

impl Stop {
    pub fn failure(&self, input: &Path, written: Written) -> Failure {
        let code = match self {
            // A repetition would stop at the same line.
            Self::Line(..) | Self::Write(_, Error::ChangeRequest { .. }) => USAGE,
            _ if written.keys == 0 && written.sent_through == 0 => UNAVAILABLE,
            _ => UNKNOWN,
        };
        let cause = format!("import of {} stopped: {self}", input.display());
        Failure::Exit(code, format!("{cause}\nkvctl: {}. The import can be repeated", written.text()))
    }
}

/// The part of the input that has reached the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    /// The lines up to this one are imported.
    pub through: u64,
    /// The number of those lines that have a selected key.
    pub keys: usize,
    /// No line after this one was written, or will be.
    pub sent_through: u64,
}

impl Written {
    fn text(&self) -> String {
        let Self { through, keys, sent_through } = *self;
        let certain = format!("Lines 1 to {through} are imported (keys: {keys})");
        let uncertain = format!("{} to {sent_through} may be imported", through + 1);
        match (keys > 0, sent_through > through) {
            (false, false) => "Nothing was written".to_owned(),
            (true, false) => format!("{certain}, and no later line is"),
            (false, true) => format!("Lines {uncertain}, and no other line is"),
            (true, true) => format!("{certain}, lines {uncertain}, and no later line is"),
        }
    }
}
