//! Calls of the functions whose parameters differ between releases. `items.rs` has only their names.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use outrigger::backup::{BackupError, Repository, RestorePlan, RestoreTarget, Staged};
use outrigger::collections::rdb::file::{self, UnsupportedPart, ValuePart};
use outrigger::collections::{self, Form, Storing, rdb};
use outrigger::types::{Kind, Value, ValueType};

/// A macro, since the bound of a generic function would repeat the signatures that are under test.
macro_rules! call_all_with {
    ($hash:expr) => {
        let bytes = collections::from_json($hash, br#"{"a":"1"}"#).unwrap();
        collections::check($hash, &bytes).unwrap();
        assert_eq!(collections::len($hash, &bytes), 1);
        assert_eq!(collections::to_json($hash, &bytes), br#"{"a":"1"}"#);
        assert_eq!(rdb::read(&rdb::write($hash, &bytes), 1024).unwrap(), (ValueType::Hash, bytes.clone()));
        assert_eq!(Value::from(bytes).of_kind($hash).kind(), Kind::Hash);

        let _ = |form: Form, storing: Storing| {
            let _ = (form.len($hash), form.longest($hash), form.wants_pages($hash, 1));
            let _ = (form.portion($hash, 0, 1), form.next_portion($hash, 0), form.portions($hash));
            let _ = (form.stored($hash, storing, || 1), form.flattened($hash, 1));
            form.clone().extended($hash, &form).ends_with($hash, &form)
        };
    };
}

/// These calls stopped compiling when streams were added.
#[test]
fn a_kind_is_taken_as_in_0_2_0() {
    call_all_with!(Kind::Hash);
}

#[test]
fn a_value_type_is_taken_as_in_0_3_0() {
    call_all_with!(ValueType::Hash);
}

/// The match has no wildcard, as a program's may have.
#[test]
fn a_dump_has_the_parts_and_omissions_of_0_4_0() {
    // Redis 7.4's hash of one field, which expires at the earliest time.
    let mut dump = [&[24][..], &4_000_000_000_000_i64.to_le_bytes(), b"\x01\x01\x01f\x01v\x0c\x00"].concat();
    dump.extend(file::CHECKSUM.checksum(&dump).to_le_bytes());
    let mut fields = Vec::new();
    let decoded = file::read_dump(&dump, 0, &mut |part| match part {
        ValuePart::Field(name, value) => {
            fields.push([name, value]);
            ControlFlow::Continue(())
        }
        ValuePart::Text(_)
        | ValuePart::Item(_)
        | ValuePart::Member(_)
        | ValuePart::Scored(..)
        | ValuePart::Entry(..)
        | ValuePart::StreamEnd { .. }
        | ValuePart::Group { .. }
        | ValuePart::Consumer(_)
        | ValuePart::Pending { .. } => ControlFlow::Break(()),
    });
    assert_eq!(decoded.unwrap().omission, Some(UnsupportedPart::ExpiringFields));
    assert_eq!(fields, [[b"f", b"v"]]);
}

/// Both took one more argument in 0.2.0, so no signature serves both releases.
#[expect(dead_code, reason = "it only has to compile")]
async fn restore_as_in_0_3_0(repository: &Repository, scratch: &Path) -> Result<Staged, BackupError> {
    let target = RestoreTarget { history: None, at: None, only: None, skips_damaged: false };
    let plan: RestorePlan = repository.choose(target).await?;
    Staged::read(repository, &plan, scratch, &AtomicU64::new(0)).await
}
