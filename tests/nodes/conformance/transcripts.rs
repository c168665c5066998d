//! Replays the transcripts of a real etcd in `tests/golden/etcd`. Each starts on an empty cluster.
//!
//! ```text
//! # text                      a comment
//! > members 3                 as the first step: the size of the cluster, 1 by default
//! > Put OPTIONS {request}     a call; waits for its answer
//! > w: Watch OPTIONS {...}    sends on the call named w, and opens it if necessary; does not wait
//! > receive w                 the answers of w so far, ordered by watch id
//! > await w                   the same, but the recording waits for at least one
//! > cancel w                  cancels the call
//! > kill 1                    kills a member; member 0 is the first leader
//! < {answer}                  recorded from etcd
//! = {answer}                  not recorded: the answers of distribKV, if they differ on purpose
//! ```
//!
//! Options: `member=1` chooses the server, `any=ID,hash` ignores the values of fields, and every other
//! `name=value` is metadata. In a request, `"<member 1>"` is that member's id.
//!
//! To add a case, write its `>` lines, record, and review the diff.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tonic::metadata::{AsciiMetadataKey, MetadataMap};

use super::call::Call;
use super::normalize;
use super::servers::Servers;
use crate::processes::WAIT_MAX;

/// A recording assumes that a call has no more answers after this silence.
const RECORD_SILENCE: Duration = Duration::from_millis(600);
/// A replay waits for the expected number of answers, and then this long for surplus ones.
const REPLAY_SILENCE: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Step {
    /// The comments and empty lines before the command.
    comments: String,
    line: usize,
    command: String,
    recorded: Vec<String>,
    deviation: Vec<String>,
}

struct Transcript {
    path: PathBuf,
    steps: Vec<Step>,
}

impl Transcript {
    fn all() -> Vec<Self> {
        let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/etcd"));
        let mut paths: Vec<_> =
            files.expect("a directory").map(|file| file.expect("a file").path()).collect();
        assert!(!paths.is_empty());
        paths.sort();
        paths.into_iter().map(Self::read).collect()
    }

    fn read(path: PathBuf) -> Self {
        let (mut steps, mut comments) = (Vec::<Step>::new(), String::new());
        for (line, text) in (1..).zip(fs::read_to_string(&path).expect("a text file").lines()) {
            match (text.split_once(' '), steps.last_mut()) {
                (Some((">", command)), _) => {
                    let comments = std::mem::take(&mut comments);
                    steps.push(Step { comments, line, command: command.to_owned(), ..Step::default() });
                }
                (Some(("<", answer)), Some(step)) => step.recorded.push(answer.to_owned()),
                (Some(("=", answer)), Some(step)) => step.deviation.push(answer.to_owned()),
                _ if text.is_empty() || text.starts_with('#') => comments.extend([text, "\n"]),
                _ => panic!("{}:{line}: invalid line", path.display()),
            }
        }
        Self { path, steps }
    }

    fn write(&self) {
        let mut text = String::new();
        for step in &self.steps {
            text.extend([&step.comments, "> ", &step.command, "\n"]);
            text.extend(step.recorded.iter().flat_map(|answer| ["< ", answer, "\n"]));
            text.extend(step.deviation.iter().flat_map(|answer| ["= ", answer, "\n"]));
        }
        fs::write(&self.path, text).expect("the transcript is writable");
    }

    fn members(&self) -> u32 {
        self.steps[0].command.strip_prefix("members ").map_or(1, |count| count.parse().expect("a number"))
    }
}

/// A call with the fields that its option `any` names.
struct OpenCall {
    call: Call,
    masked: Vec<String>,
}

impl OpenCall {
    /// Waits for `count` answers, and for further ones until a silence.
    async fn answers(&mut self, count: usize, silence: Duration) -> Vec<String> {
        let timeout = |received| if received < count { WAIT_MAX } else { silence };
        let mut answers = Vec::new();
        while let Some(more) = normalize::receive(&mut self.call, timeout(answers.len())).await {
            answers.extend(more);
        }
        answers.sort_by_key(normalize::watch_id);
        answers.iter_mut().for_each(|answer| normalize::mask(answer, &self.masked));
        answers.iter().map(Value::to_string).collect()
    }
}

/// Executes the commands of one transcript.
struct Player {
    servers: Servers,
    calls: BTreeMap<String, OpenCall>,
    silence: Duration,
}

impl Player {
    /// Returns the answers to a command, of which at least `expected` are awaited.
    async fn play(&mut self, command: &str, expected: usize) -> Vec<String> {
        let (words, request) = command.split_at(command.find('{').unwrap_or(command.len()));
        match words.split_whitespace().collect::<Vec<_>>()[..] {
            ["members", _] => {}
            ["kill", member] => {
                self.servers.members[member.parse::<usize>().expect("a number")].process.kill()
            }
            ["cancel", name] => drop(self.calls.remove(name).expect("an open call")),
            [verb @ ("receive" | "await"), name] => {
                let count = expected.max(usize::from(verb == "await"));
                return self.calls.get_mut(name).expect("an open call").answers(count, self.silence).await;
            }
            [label, method, ref options @ ..] if label.ends_with(':') => {
                let name = label.trim_end_matches(':');
                let mut open = self.calls.remove(name).unwrap_or_else(|| self.open(method, options));
                open.call.send(self.parse_request(request));
                self.calls.insert(name.to_owned(), open);
            }
            [method, ref options @ ..] => {
                let mut open = self.open(method, options);
                open.call.send(self.parse_request(request));
                return open.answers(expected.max(1), self.silence).await;
            }
            [] => panic!("a step without a command"),
        }
        Vec::new()
    }

    fn open(&self, method: &str, options: &[&str]) -> OpenCall {
        let (mut member, mut masked, mut metadata) = (0, Vec::new(), MetadataMap::new());
        for option in options {
            match option.split_once('=').expect("name=value") {
                ("member", number) => member = number.parse().expect("a number"),
                ("any", names) => masked = names.split(',').map(str::to_owned).collect(),
                (name, value) => {
                    let name: AsciiMetadataKey = name.parse().expect("a header name");
                    metadata.insert(name, value.parse().expect("a header value"));
                }
            }
        }
        OpenCall { call: Call::open(&self.servers.members[member].channel, method, metadata), masked }
    }

    fn parse_request(&self, text: &str) -> Value {
        let mut text = text.to_owned();
        for (number, member) in self.servers.members.iter().enumerate() {
            text = text.replace(&format!("\"<member {number}>\""), &member.id.to_string());
        }
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }
}

#[tokio::test]
async fn distribkv_answers_as_etcd_did() {
    let mut differences = 0;
    for transcript in Transcript::all() {
        let servers = Servers::distribkv(transcript.members(), "").await;
        let mut player = Player { servers, calls: BTreeMap::new(), silence: REPLAY_SILENCE };
        for step in &transcript.steps {
            let expected = if step.deviation.is_empty() { &step.recorded } else { &step.deviation };
            let received = player.play(&step.command, expected.len()).await;
            if received != *expected {
                differences += 1;
                eprintln!("{}:{}: {}", transcript.path.display(), step.line, step.command);
                expected.iter().for_each(|answer| eprintln!("  expected {answer}"));
                received.iter().for_each(|answer| eprintln!("  received {answer}"));
            }
            // Each further step might wait for its timeout as well.
            if received.len() < expected.len() {
                break;
            }
        }
    }
    assert_eq!(differences, 0, "steps differ from their transcripts");
}

#[tokio::test]
#[ignore = "needs ETCD_BIN, and rewrites the transcripts"]
async fn record() {
    for mut transcript in Transcript::all() {
        let servers = Servers::etcd(transcript.members()).await;
        let mut player = Player { servers, calls: BTreeMap::new(), silence: RECORD_SILENCE };
        for step in &mut transcript.steps {
            step.recorded = player.play(&step.command, 0).await;
        }
        transcript.write();
    }
}
