//! The pace at which a new member copies its first snapshot. Pure.
//!
//! A request for a part waits in the same queues as the calls of clients: the network, the executor of the
//! source, and its disk. So the delay of an answer beyond the shortest one is the delay that clients have
//! too. The copy speeds up while it is small, and halves its rate otherwise, as LEDBAT does.

use std::time::Duration;

/// The added delay above which the copy slows down.
const DELAY_MAX: Duration = Duration::from_millis(5);
/// The time of a part at about 32 MiB/s. The copy keeps this rate under any load, so that it ends.
const PART_TIME_MAX: Duration = Duration::from_millis(8);

#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinPace {
    part_time_min: Duration,
    part_time: Duration,
    shortest_answer: Duration,
}

impl JoinPace {
    /// `part_time_min` follows from the limit in the settings.
    pub(crate) fn new(part_time_min: Duration) -> Self {
        Self { part_time_min, part_time: PART_TIME_MAX.max(part_time_min), shortest_answer: Duration::MAX }
    }

    /// The current time between the requests for two parts.
    pub(crate) fn part_time(self) -> Duration {
        self.part_time
    }

    /// The pace after the first part of a round has taken this long.
    pub(crate) fn after(self, answer: Duration) -> Self {
        let shortest_answer = self.shortest_answer.min(answer);
        let is_delayed = answer - shortest_answer > DELAY_MAX;
        let part_time =
            if is_delayed { (self.part_time * 2).min(PART_TIME_MAX) } else { self.part_time * 7 / 8 };
        Self { part_time: part_time.max(self.part_time_min), shortest_answer, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_added_delay_within_its_limits() {
        let ms = Duration::from_millis;
        let settled = |pace, answer| (0..50).fold(pace, |pace: JoinPace, _| pace.after(ms(answer)));
        let distant = settled(JoinPace::new(ms(1)), 40);
        assert_eq!(distant.part_time(), ms(1));
        assert_eq!(settled(distant, 50).part_time(), PART_TIME_MAX);
        assert_eq!(settled(settled(distant, 50), 42).part_time(), ms(1));
        assert_eq!(settled(JoinPace::new(ms(250)), 1).after(ms(50)).part_time(), ms(250));
    }
}
