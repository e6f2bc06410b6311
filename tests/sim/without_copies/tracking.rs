//! Clients of a pod that cache what they read.

use std::time::Duration;

use super::{POD, VOTERS, ask, check, expect, slow_links, words};
use crate::pods::Pods;

/// A script does not wait until a replica follows its keys. A new subscription delays that here, and a write comes at each moment.
pub(super) fn script_misses_no_change(world: &mut Pods) {
    let (mut reader, mut listener, mut other) = (world.connect(POD), world.connect(POD), world.connect(POD));
    let id = ask(world, &mut listener, "CLIENT ID\r\nSUBSCRIBE __redis__:invalidate").1.remove(0);
    expect(world, &mut reader, &format!("CLIENT TRACKING ON REDIRECT {id}"), &["OK"]);
    slow_links(world);
    for voter in 0..VOTERS {
        let mut writer = world.connect(voter);
        for write_after in (0..120).step_by(8).map(Some).chain([None]) {
            let key = format!("key:{voter}:{write_after:?}");
            expect(world, &mut writer, &format!("SET {key} old"), &["OK"]);
            other.send(&format!("PSUBSCRIBE __keyspace@0__:other:{key}:*"));
            world.pass(Duration::from_millis(4));
            reader.send(&format!("EVAL \"return redis.call('GET', KEYS[1])\" 1 {key}"));
            if let Some(millis) = write_after {
                world.pass(Duration::from_millis(millis));
                expect(world, &mut writer, &format!("SET {key} new"), &["OK"]);
            }
            let read: Vec<_> =
                world.hear(&mut reader, 1, &key).1.into_iter().flat_map(|said| words(&key, said)).collect();
            world.pass(Duration::from_millis(500));
            other.heard();
            let is_invalidated = listener.heard().into_iter().any(|said| words(&key, said).contains(&key));
            check(read == ["new"] || is_invalidated == write_after.is_some(), || {
                format!("{key}: the script has read {read:?}; invalidated: {is_invalidated}")
            });
        }
    }
    let mut heard = Vec::new();
    for user in 0..3 {
        let script = "redis.call('GET', KEYS[1]) return redis.call('INCR', KEYS[2])";
        expect(world, &mut reader, &format!("EVAL \"{script}\" 2 settings rate:{user}"), &["1"]);
        world.pass(Duration::from_millis(500));
        heard = listener.heard().into_iter().flat_map(|said| words("an invalidation", said)).collect();
    }
    check(!heard.contains(&"settings".to_owned()), || "a key that is followed and unchanged is invalidated".to_owned());
}
