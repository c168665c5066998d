//! Seeded random numbers, and choices that a small test can enumerate exhaustively.
//!
//! [`Random`] is xoshiro256\*\* seeded with splitmix64. [`Choices`] picks one of n options, either at random
//! or from a script. [`exhaust`] runs a function under every possible script.
//!
//! Invariants:
//! - The same seed and the same calls give the same numbers, on every machine.
//! - [`Random::fork`] depends only on the parent's seed and the label, not on the numbers drawn before. So a
//!   new user of random numbers does not change those of the others.
//! - [`exhaust`] visits every combination of choices once, provided that the choices which a run makes depend
//!   only on its earlier ones.
//!
//! There is no floating point, and only the uniform distribution. Latencies combine two of them.

use std::cell::RefCell;
use std::rc::Rc;

/// The most choices of one scripted run. A run with more is too large to be enumerated.
const CHOICES_MAX: usize = 1 << 16;

/// A deterministic random number generator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Random {
    seed: u64,
    state: [u64; 4],
}

impl Random {
    /// Creates the generator of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut mixed = seed;
        let state = std::array::from_fn(|_| splitmix(&mut mixed));
        assert!(state != [0; 4], "xoshiro cannot leave the state of zeros, seed {seed}");
        Self { seed, state }
    }

    /// Derives another generator from this one's seed and a label.
    #[must_use]
    pub fn fork(&self, label: u64) -> Self {
        let mut mixed = self.seed ^ label.wrapping_mul(0xd6e8_feb8_6659_fd93);
        Self::new(splitmix(&mut mixed))
    }

    /// 64 uniform bits.
    pub fn draw(&mut self) -> u64 {
        let result = self.state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let shifted = self.state[1] << 17;
        self.state[2] ^= self.state[0];
        self.state[3] ^= self.state[1];
        self.state[1] ^= self.state[2];
        self.state[0] ^= self.state[3];
        self.state[2] ^= shifted;
        self.state[3] = self.state[3].rotate_left(45);
        result
    }

    /// A number below `bound`, which must be at least 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "no number is below {bound}");
        // Take the high half of the product. The bias is below bound / 2^64.
        let product = u128::from(self.draw()) * u128::from(bound);
        u64::try_from(product >> 64).expect("the high half of 128 bits has 64")
    }

    /// A number from `low` to `high`, inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "nothing lies between {low} and {high}");
        match (high - low).checked_add(1) {
            Some(count) => low + self.below(count),
            None => self.draw(),
        }
    }

    /// An index into a list of `len` elements, at least 1.
    pub fn index(&mut self, len: usize) -> usize {
        assert!(len > 0, "an empty list has no index");
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// Returns true with this probability.
    pub fn happens(&mut self, chance: Chance) -> bool {
        // A number is drawn even for [`Chance::NEVER`], so that disabling a fault does not change the numbers
        // of the others.
        self.below(u64::from(Chance::ALWAYS.0)) < u64::from(chance.0)
    }

    /// A random element; `None` if the list is empty.
    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> Option<&'a T> {
        if list.is_empty() { None } else { list.get(self.index(list.len())) }
    }

    /// Shuffles a list.
    pub fn shuffle<T>(&mut self, list: &mut [T]) {
        for last in (1..list.len()).rev() {
            list.swap(last, self.index(last + 1));
        }
    }
}

/// One step of splitmix64: similar seeds give unrelated states.
fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mix(*state)
}

/// The finalizer of splitmix64: every bit of the result depends on every bit of the input.
#[must_use]
pub fn mix(number: u64) -> u64 {
    let mut mixed = number;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// A probability, in millionths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chance(u32);

impl Chance {
    /// Probability 0.
    pub const NEVER: Self = Self(0);
    /// Probability 1.
    pub const ALWAYS: Self = Self(1_000_000);

    /// A probability in millionths.
    #[must_use]
    pub fn per_million(times: u32) -> Self {
        assert!(times <= Self::ALWAYS.0, "{times} of a million is more than 1");
        Self(times)
    }

    /// A probability in thousandths.
    #[must_use]
    pub fn per_mille(times: u32) -> Self {
        assert!(times <= 1000, "{times} of a thousand is more than 1");
        Self(times * 1000)
    }
}

/// Makes choices, at random or from a script. Cloning is cheap: a handle to the same source.
#[derive(Clone, Debug)]
pub struct Choices {
    source: Rc<RefCell<Source>>,
}

/// The source of the choices.
#[derive(Debug)]
enum Source {
    Random(Random),
    Script(Script),
}

/// The given choices, and those made so far.
#[derive(Debug, Default)]
struct Script {
    given: Vec<usize>,
    /// Each choice, and the number of options it had.
    taken: Vec<(usize, usize)>,
}

impl Choices {
    /// Random choices.
    #[must_use]
    pub fn random(random: Random) -> Self {
        Self { source: Rc::new(RefCell::new(Source::Random(random))) }
    }

    /// Choices from a list. After its end, every choice is 0.
    #[must_use]
    pub fn scripted(given: Vec<usize>) -> Self {
        let script = Script { given, taken: Vec::new() };
        Self { source: Rc::new(RefCell::new(Source::Script(script))) }
    }

    /// Chooses a number below `count`. With a single option, no choice is consumed.
    #[must_use]
    pub fn choose(&self, count: usize) -> usize {
        assert!(count > 0, "a choice without options");
        if count == 1 {
            return 0;
        }
        match &mut *self.source.borrow_mut() {
            Source::Random(random) => random.index(count),
            Source::Script(script) => script.choose(count),
        }
    }

    /// A number from 0 to `high`. A script chooses only between these two ends.
    #[must_use]
    pub fn up_to(&self, high: u64) -> u64 {
        match &mut *self.source.borrow_mut() {
            Source::Random(random) => random.between(0, high),
            Source::Script(_) if high == 0 => 0,
            Source::Script(script) => [0, high][script.choose(2)],
        }
    }

    /// Whether the choices are random rather than scripted.
    #[must_use]
    pub fn is_random(&self) -> bool {
        matches!(&*self.source.borrow(), Source::Random(_))
    }

    /// The number of choices that a script has made so far.
    #[must_use]
    pub fn count(&self) -> usize {
        match &*self.source.borrow() {
            Source::Random(_) => 0,
            Source::Script(script) => script.taken.len(),
        }
    }

    /// The script that follows the one just run; `None` after the last one, or if the choices are random.
    #[must_use]
    pub fn next_script(&self) -> Option<Vec<usize>> {
        match &*self.source.borrow() {
            Source::Random(_) => None,
            Source::Script(script) => script.next(),
        }
    }
}

impl Script {
    /// The next choice of the script, or 0 after its end.
    fn choose(&mut self, count: usize) -> usize {
        assert!(self.taken.len() < CHOICES_MAX, "a scripted run makes more than {CHOICES_MAX} choices");
        let answer = self.given.get(self.taken.len()).copied().unwrap_or(0);
        assert!(
            answer < count,
            "choice {} has {count} options, but the script picks {answer}",
            self.taken.len()
        );
        self.taken.push((answer, count));
        answer
    }

    /// Increments the script like an odometer: the last choice changes fastest.
    fn next(&self) -> Option<Vec<usize>> {
        let turned = self.taken.iter().rposition(|&(answer, count)| answer + 1 < count)?;
        let mut answers: Vec<usize> = self.taken[..=turned].iter().map(|&(answer, _)| answer).collect();
        answers[turned] += 1;
        Some(answers)
    }
}

/// The result of an enumeration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// Every combination was run. Holds their number.
    All(usize),
    /// The limit was reached after this number of runs; some combinations were not tried.
    Stopped(usize),
}

/// Calls `run` with every combination of choices, at most `runs_max` times.
pub fn exhaust(runs_max: usize, mut run: impl FnMut(&Choices)) -> Exhausted {
    let mut script = Vec::new();
    for runs in 1..=runs_max {
        let choices = Choices::scripted(script);
        run(&choices);
        match choices.next_script() {
            Some(next) => script = next,
            None => return Exhausted::All(runs),
        }
    }
    Exhausted::Stopped(runs_max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn same_seed_same_numbers() {
        let numbers = |seed| {
            let mut random = Random::new(seed);
            (0..100).map(|_| random.draw()).collect::<Vec<_>>()
        };
        assert_eq!(numbers(7), numbers(7));
        assert_ne!(numbers(7), numbers(8));
    }

    #[test]
    fn a_fork_does_not_depend_on_earlier_draws() {
        let fresh = Random::new(3);
        let mut used = fresh.clone();
        used.draw();
        assert_eq!(fresh.fork(5).draw(), used.fork(5).draw());
        assert_ne!(fresh.fork(5).draw(), fresh.fork(6).draw());
    }

    #[test]
    fn bounds_are_kept_and_reached() {
        let mut random = Random::new(1);
        let seen: BTreeSet<u64> = (0..200).map(|_| random.between(3, 6)).collect();
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [3, 4, 5, 6]);
        assert!((0..100).all(|_| random.happens(Chance::ALWAYS) && !random.happens(Chance::NEVER)));
        let often = (0..10_000).filter(|_| random.happens(Chance::per_mille(250))).count();
        assert!((2300..2700).contains(&often), "a quarter of 10000 is about {often}");
    }

    #[test]
    fn every_combination_is_run_once() {
        let mut seen = BTreeSet::new();
        let ended = exhaust(100, |choices| {
            let first = choices.choose(3);
            // The second choice depends on the first, as the sectors of a file depend on its length.
            let second = if first == 1 { 9 } else { choices.choose(2) };
            assert!(seen.insert((first, second)), "twice: {first} {second}");
        });
        assert_eq!(ended, Exhausted::All(5));
        assert_eq!(exhaust(3, |choices| assert!(choices.choose(4) < 4)), Exhausted::Stopped(3));
    }
}
