//! One value that a store keeps for the layers above it, until it is closed. The store never looks at it.
//!
//! An embedding program holds only a store or a shard, so the state that its writes need must be reachable from there.

use std::any::Any;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Attachment(Mutex<Option<Arc<dyn Any + Send + Sync>>>);

impl Attachment {
    /// The value, made on first use. All callers ask for the same type.
    pub(crate) fn get<T: Any + Send + Sync + Default>(&self) -> Arc<T> {
        let value = Arc::clone(self.0.lock().get_or_insert_with(|| Arc::new(T::default())));
        debug_assert!(value.is::<T>(), "a store has one attachment");
        value.downcast().unwrap_or_default()
    }

    pub(super) fn clear(&self) {
        let value = self.0.lock().take();
        // Drop it outside the lock, because its destructor may use the store.
        drop(value);
    }
}
