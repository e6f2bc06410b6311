//! Empties the lists in which the acceptor and the proposer collect their effects, without a new allocation for each refill.

/// Moves all items out of a list that is refilled often. The list keeps its allocation, up to a capacity of `KEPT_CAPACITY_MAX` items.
pub(super) fn take_all<T>(list: &mut Vec<T>) -> Vec<T> {
    const KEPT_CAPACITY_MAX: usize = 128;
    if list.capacity() > KEPT_CAPACITY_MAX {
        return std::mem::replace(list, Vec::with_capacity(KEPT_CAPACITY_MAX));
    }
    let mut all = Vec::with_capacity(list.len());
    all.append(list);
    all
}
