//! Which row of a key is right, if nodes differ although they have applied the same entries. Pure.

use outrigger_protocol::cluster::membership::majority;
use outrigger_types::{Ballot, Value};

use crate::change::Row;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    Stays,
    /// A majority of the voters has this row instead, or none.
    Replace(Option<&'a Row>),
    /// The voters differ, and no value has a majority.
    Unclear,
}

/// Each node drops its tombstones by itself, so they count like missing rows.
fn value(row: Option<&Row>) -> Option<(Ballot, &Value)> {
    row.and_then(|row| Some((row.upd(), row.op.value()?)))
}

/// `votes` has the row of each voter that has answered, which may include this node. All have every write up to `version`.
pub(super) fn judge<'a>(own: Option<&Row>, votes: &[Option<&'a Row>], voters: usize, version: Ballot) -> Verdict<'a> {
    let is_being_written = votes.iter().copied().flatten().any(|row| row.version > version)
        || own.is_some_and(|row| row.version > version);
    let has_majority = |row| votes.iter().filter(|vote| value(**vote) == value(row)).count() >= majority(voters);
    match votes.iter().copied().filter(|row| has_majority(*row)).max_by_key(|row| row.map(|row| row.version)) {
        _ if is_being_written => Verdict::Stays,
        Some(right) if value(right) == value(own) => Verdict::Stays,
        Some(right) => Verdict::Replace(right),
        None => Verdict::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use outrigger_protocol::store::update::Op;
    use outrigger_types::Key;

    use super::*;

    #[test]
    fn only_a_majority_replaces_a_row_that_nobody_has_written_since() {
        let row = |op, version| Row { key: Key::parse("k").unwrap(), op, version: Ballot(version), backdated: None };
        let put = |text: &str, version| row(Op::Put(text.as_bytes().to_vec().into()), version);
        let rows = [put("right", 4), put("changed", 4), put("other", 4), put("right", 2), put("later", 12)];
        let [right, changed, other, older, later] = rows.each_ref().map(Some);
        let tombstones = [row(Op::Del, 6), row(Op::Del, 12)];
        let [deleted, deleted_later] = tombstones.each_ref().map(Some);
        for (own, others, verdict) in [
            (right, &[right, changed][..], Verdict::Stays),
            (changed, &[right, right], Verdict::Replace(right)),
            (older, &[right, right], Verdict::Replace(right)),
            (None, &[right, right], Verdict::Replace(right)),
            (right, &[deleted, None], Verdict::Replace(deleted)),
            (None, &[deleted, deleted], Verdict::Stays),
            (right, &[later, later], Verdict::Stays),
            (later, &[right, right], Verdict::Stays),
            (right, &[deleted_later, None], Verdict::Stays),
            (changed, &[right], Verdict::Unclear),
            (changed, &[right, other], Verdict::Unclear),
        ] {
            assert_eq!(judge(own, &[&[own], others].concat(), 3, Ballot(10)), verdict, "{own:?} {others:?}");
        }
    }
}
