//! `SUBSCRIBE` and its kin. `pubsub.rs` keeps the subscriptions and delivers their messages.

use super::spec::look_up_steps;
use super::spec::{NO_KEY, O_NAMES, Spec};
use crate::api::resp::args::{Args, Limits, Refusal, copy};
use crate::api::resp::pubsub::{By, Pubsub};
use crate::api::resp::request::{Alone, Request};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("subscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, By::Channel))
        .about("pubsub", "2.0.0", O_NAMES, "Tells of changes, by channel")
        .costs(look_up_steps),
    Spec::new("psubscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, By::Pattern))
        .about("pubsub", "2.0.0", O_NAMES, "Tells of changes, by pattern of channels")
        .costs(look_up_steps),
    Spec::new("unsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(unsubscribe(a, By::Channel)))
        .about("pubsub", "2.0.0", O_NAMES, "Ends subscriptions to channels")
        .costs(look_up_steps),
    Spec::new("punsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(unsubscribe(a, By::Pattern)))
        .about("pubsub", "2.0.0", O_NAMES, "Ends subscriptions to patterns")
        .costs(look_up_steps),
];

fn subscribe(args: Args<'_>, limits: Limits<'_>, by: By) -> Result<Request, Refusal> {
    let names = args.from(1).map(|name| limits.pattern(name)).collect::<Result<_, _>>()?;
    Ok(Request::Alone(Alone::Pubsub(Pubsub::Subscribe(by, names))))
}

fn unsubscribe(args: Args<'_>, by: By) -> Request {
    Request::Alone(Alone::Pubsub(Pubsub::Unsubscribe(by, args.from(1).map(copy).collect())))
}
