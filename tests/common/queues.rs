//! Judges what clients were told of lists that are used as queues: elements enter at the tail, and leave at the head.
//!
//! Each element is pushed once, so no search is needed. A history is wrong if an element comes from nowhere, leaves a queue twice,
//! is lost, overtakes one that was in before it was sent, or is overlooked by a pop that finds nothing.

use std::collections::{BTreeMap, BTreeSet};

/// What became of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It may take effect at any time after its call, or never.
    Unknown,
    Refused,
    /// A blocking pop has taken nothing in the end. It may have held an element for a while, and put it back.
    TimedOut {
        returned_ns: u64,
    },
    /// With the element that was pushed or taken; none where the queue was empty.
    Done {
        returned_ns: u64,
        element: Option<String>,
    },
}

/// A push has only `to`, a pop only `from`, a move both.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    pub(crate) from: Option<&'static str>,
    pub(crate) to: Option<&'static str>,
    /// The element of a push.
    pub(crate) pushed: Option<String>,
    pub(crate) called_ns: u64,
    pub(crate) fate: Fate,
}

/// Between which times something happened.
#[derive(Debug, Clone, Copy)]
struct Span {
    called_ns: u64,
    returned_ns: u64,
}

/// What is known of one queue.
#[derive(Default)]
struct Passage<'a> {
    entered: BTreeMap<&'a str, Span>,
    /// What is still there leaves after everything else, in its order.
    left: BTreeMap<&'a str, Span>,
    found_empty: Vec<Span>,
    timed_out: Vec<Span>,
    unknown_takes: usize,
    /// Elements that a command of unknown fate may have pushed.
    perhaps_pushed: BTreeSet<&'a str>,
    unknown_arrivals: usize,
}

/// `finals` has what each queue holds at the end, the head first. No element enters a queue twice.
pub(crate) fn check(steps: &[Step], finals: &BTreeMap<&str, Vec<String>>) -> Result<(), String> {
    let pushed: BTreeSet<_> =
        steps.iter().filter(|step| step.fate != Fate::Refused).flat_map(|step| &step.pushed).collect();
    let popped = steps.iter().filter(|step| step.to.is_none()).filter_map(|step| match &step.fate {
        Fate::Done { element, .. } => element.as_ref(),
        _ => None,
    });
    let mut ended = BTreeSet::new();
    for element in popped.chain(finals.values().flatten()) {
        if !pushed.contains(element) {
            return Err(format!("{element} was never pushed"));
        }
        if !ended.insert(element) {
            return Err(format!("{element} is there twice"));
        }
    }
    let acknowledged = steps.iter().filter(|step| matches!(step.fate, Fate::Done { .. })).flat_map(|step| &step.pushed);
    let missing: Vec<_> = acknowledged.filter(|element| !ended.contains(element)).collect();
    // A move loses nothing, whatever its fate.
    let unknown_pops = steps.iter().filter(|step| step.to.is_none() && step.fate == Fate::Unknown).count();
    if missing.len() > unknown_pops {
        return Err(format!("{missing:?} are gone, and only {unknown_pops} pops have an unknown fate"));
    }
    let one = |(queue, rest): (&&str, &Vec<String>)| {
        Passage::of(queue, steps, rest).and_then(|passage| passage.check()).map_err(|why| format!("{queue}: {why}"))
    };
    finals.iter().try_for_each(one)
}

impl<'a> Passage<'a> {
    fn of(queue: &str, steps: &'a [Step], rest: &'a [String]) -> Result<Self, String> {
        let mut passage = Self::default();
        let mut leaving = Vec::new();
        for step in steps {
            let (is_from, is_to) = (step.from == Some(queue), step.to == Some(queue));
            match &step.fate {
                Fate::Refused => {}
                &Fate::TimedOut { returned_ns } => {
                    passage.timed_out.extend(is_from.then_some(Span { called_ns: step.called_ns, returned_ns }));
                }
                Fate::Unknown => {
                    passage.unknown_takes += usize::from(is_from);
                    passage.unknown_arrivals += usize::from(is_to && step.pushed.is_none());
                    passage.perhaps_pushed.extend(step.pushed.as_deref().filter(|_| is_to));
                }
                Fate::Done { returned_ns, element } => {
                    let span = Span { called_ns: step.called_ns, returned_ns: *returned_ns };
                    match element.as_deref() {
                        Some(element) if is_from => leaving.push((element, span)),
                        Some(element) if is_to => drop(passage.entered.insert(element, span)),
                        None if is_from => passage.found_empty.push(span),
                        _ => {}
                    }
                }
            }
        }
        let after_all = (u64::MAX / 2..).map(|at| Span { called_ns: at, returned_ns: at });
        for (element, span) in leaving.into_iter().chain(rest.iter().map(String::as_str).zip(after_all)) {
            if passage.left.insert(element, span).is_some() {
                return Err(format!("{element} was taken twice"));
            }
        }
        Ok(passage)
    }

    fn check(&self) -> Result<(), String> {
        let is_explained =
            |element: &&&str| self.entered.contains_key(*element) || self.perhaps_pushed.contains(*element);
        let strangers: Vec<_> = self.left.keys().filter(|element| !is_explained(element)).collect();
        if strangers.len() > self.unknown_arrivals {
            return Err(format!("{strangers:?} came from nowhere"));
        }
        let lost: Vec<_> = self.entered.keys().filter(|element| !self.left.contains_key(*element)).collect();
        if lost.len() > self.unknown_takes {
            return Err(format!("{lost:?} are gone"));
        }
        let stays: Vec<_> =
            self.entered.iter().filter_map(|(element, came)| Some((element, came, self.left.get(element)?))).collect();
        for (element, came, went) in &stays {
            let may_be_held = |at: &Span| {
                self.timed_out.iter().any(|pop| pop.called_ns <= at.returned_ns && at.called_ns <= pop.returned_ns)
            };
            let is_within = |from: &Span, to: &Span| {
                came.returned_ns < from.called_ns && to.returned_ns < went.called_ns && !may_be_held(to)
            };
            if went.returned_ns < came.called_ns {
                return Err(format!("{element} left before it came"));
            }
            if let Some((other, ..)) = stays.iter().find(|(_, came, went)| is_within(came, went)) {
                return Err(format!("{other} overtook {element}"));
            }
            if let Some(empty) = self.found_empty.iter().find(|empty| is_within(empty, empty)) {
                return Err(format!("a pop at {} ns overlooked {element}", empty.called_ns));
            }
        }
        Ok(())
    }
}
