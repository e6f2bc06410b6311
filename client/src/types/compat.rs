//! The names under which methods were released, kept so that programs go on compiling. Each is deprecated, and calls the method of
//! today's name.

impl crate::Value {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with_type`"]
    pub fn of_kind(self, value_type: impl Into<crate::ValueType>) -> Self {
        self.with_type(value_type.into())
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `keyspace_events`"]
    pub fn causes(&self) -> crate::KeyspaceEvents {
        self.keyspace_events()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with_keyspace_events`"]
    pub fn caused_by(self, events: crate::KeyspaceEvents) -> Self {
        self.with_keyspace_events(events)
    }
}

impl crate::KeyspaceEvents {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with`"]
    pub fn and(self, name: &str) -> Self {
        self.with(name)
    }
}
