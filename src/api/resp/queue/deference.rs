//! When a node leaves a new element to the blocked clients of other nodes. Pure.
//!
//! All nodes learn of an element at the same moment. If each began a round for it, the rounds would stop each other, and the next push
//! too. So a node that has lost such a race looks a little later from then on, until it serves a client again.

use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Twice this is the longest that an element waits which no other node wants.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Deference {
    /// None unless the last race was lost.
    pause: Option<Duration>,
    /// For the elements that are there now.
    until: Option<Duration>,
}

impl Deference {
    /// A round for a blocked client took so long, and served none.
    pub(super) fn lost(&mut self, took: Duration) {
        *self = Self { pause: Some(took.clamp(PAUSE_MIN, PAUSE_MAX)), until: None };
    }

    pub(super) fn won(&mut self) {
        *self = Self::default();
    }

    pub(super) fn saw_no_element(&mut self) {
        self.until = None;
    }

    /// How much longer to leave it to others. `chance`, from 0 to 1, keeps the nodes that lost apart.
    pub(super) fn saw_element(&mut self, now: Duration, chance: f64) -> Option<Duration> {
        let pause = self.pause?;
        let until = *self.until.get_or_insert(now + pause.mul_f64(1.0 + chance));
        (now < until).then(|| until.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lost_holds_back_for_each_new_element_until_it_wins() {
        let (mut deference, ms) = (Deference::default(), Duration::from_millis);
        assert_eq!(deference.saw_element(ms(0), 0.0), None);
        deference.lost(ms(10));
        assert_eq!([100, 104, 110].map(|now| deference.saw_element(ms(now), 0.0)), [Some(ms(10)), Some(ms(6)), None]);
        deference.saw_no_element();
        assert_eq!(deference.saw_element(ms(200), 1.0), Some(ms(20)));
        deference.lost(ms(2_000));
        assert_eq!(deference.saw_element(ms(300), 0.0), Some(PAUSE_MAX));
        deference.won();
        assert_eq!(deference.saw_element(ms(301), 0.0), None);
    }
}
