//! Questions to other cores or nodes that wait for their answers.

use std::collections::BTreeMap;

use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};

/// The questions of one kind, by number.
pub struct Questions<T> {
    waiting: BTreeMap<u64, AnswerSender<T>>,
    last_number: u64,
}

impl<T> Default for Questions<T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), last_number: 0 }
    }
}

impl<T> Questions<T> {
    /// Adds a question. Returns its number and its pending answer. Questions whose receiver is gone are
    /// dropped.
    pub fn ask(&mut self) -> (u64, AnswerReceiver<T>) {
        let (sender, receiver) = answer();
        self.last_number += 1;
        self.waiting.retain(|_, question| question.is_awaited());
        self.waiting.insert(self.last_number, sender);
        (self.last_number, receiver)
    }

    /// Answers a question.
    pub fn answer(&mut self, number: u64, answer: T) {
        if let Some(question) = self.waiting.remove(&number) {
            question.send(answer);
        }
    }
}
