//! Drives the checker: on a thread of its own during the run, so that it does not delay the calls,
//! and then with the final values.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::args::Settings;
use crate::audit::check::{Checker, PROBES_MAX};
use crate::audit::event::{Event, Handover, KeyName};
use crate::audit::reads::{self, Reader};
use crate::audit::rules::Rules;
use crate::audit::sample::first_hash_max;
use crate::audit::verdict::Verdict;
use crate::engine::shared::Shared;

/// An audit in progress.
pub struct Auditor {
    settings: Arc<Settings>,
    shared: Arc<Shared>,
    checking: JoinHandle<Checker>,
    probing: JoinSet<()>,
}

impl Auditor {
    /// Starts the audit, when all recorders exist and before they record. Returns `None` without `--audit`.
    /// `has_strays`: writes of `--preload` may take effect during the run.
    pub fn start(
        settings: &Arc<Settings>,
        shared: &Arc<Shared>,
        has_strays: bool,
    ) -> io::Result<Option<Self>> {
        if !settings.audit {
            return Ok(None);
        }
        let hash_max = first_hash_max(settings);
        shared.collector.thin(hash_max);
        let checker = Checker::new(Rules::of(settings, has_strays), shared.collector.salt, hash_max);
        let (probe_sender, probes) = mpsc::channel(PROBES_MAX);
        let (answer_sender, answers) = mpsc::channel(PROBES_MAX);
        let mut probing = JoinSet::new();
        probing.spawn(Reader::new(settings, shared, 0).probe(probes, answer_sender));
        let for_thread = Arc::clone(shared);
        let body = move || check_load(checker, &for_thread, &probe_sender, answers);
        let checking = thread::Builder::new().name("audit".into()).spawn(body)?;
        Ok(Some(Self { settings: Arc::clone(settings), shared: Arc::clone(shared), checking, probing }))
    }

    /// Reads and checks the final values, after all recorders have finished.
    pub async fn finish(self) -> Verdict {
        drop(self.probing);
        let mut checker = self.checking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let is_interrupted = tokio::select! {
            () = reads::check_final_values(&self.settings, &self.shared, &mut checker) => false,
            () = crate::interrupt::next() => true,
        };
        let verdict = Verdict::of(&checker, self.shared.collector.delayed_ns());
        if is_interrupted { verdict.interrupted() } else { verdict }
    }
}

/// Runs rounds until all recorders are dropped.
fn check_load(
    mut checker: Checker,
    shared: &Shared,
    probes: &mpsc::Sender<KeyName>,
    mut answers: mpsc::Receiver<Event>,
) -> Checker {
    let recorders = shared.collector.take_receivers();
    loop {
        let handovers: Vec<Handover> = recorders.iter().filter_map(|it| it.recv().ok()).collect();
        let has_ended = handovers.is_empty();
        while let Ok(read) = answers.try_recv() {
            checker.add_probe(read);
        }
        checker.round(handovers);
        if has_ended {
            return checker;
        }
        shared.collector.thin(checker.sample().hash_max());
        for key in checker.next_probes(shared.now_ns()) {
            // A slow server gets fewer probes.
            let _ = probes.try_send(key);
        }
    }
}
