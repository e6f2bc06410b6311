//! Blocked pops of pods, which wait at their shard's home.

use std::time::Duration;

use rand::RngExt;

use super::{OTHER_POD, POD, VOTERS, WRITE_TRIPS, ask, check, expect, round_trips, slow_links, words};
use crate::counters::{self, DECISION};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods};
use crate::redis::Said;
use crate::story::{self, tell};

const BLOCKED_WITHIN: Duration = Duration::from_secs(1);
/// A job is with its worker after this long.
const WAY_MS: u64 = 200;

pub(super) fn decisions(world: &Pods) -> u64 {
    (0..world.pods.len()).map(|place| counters::of(&world.name(place), DECISION)).sum()
}

pub(super) fn block(world: &mut Pods, place: usize, command: &str) -> Client {
    let worker = world.connect(place);
    worker.send(command);
    world.pass(BLOCKED_WITHIN);
    worker
}

pub(super) fn pop_waits_at_home(world: &mut Pods) {
    let mut pusher = world.connect(OTHER_POD);
    let mut idle: Vec<_> = (0..200).map(|_| world.connect(POD)).collect();
    idle.iter().enumerate().for_each(|(n, worker)| worker.send(&format!("BLPOP idle:{} 0", n % 20)));
    expect(world, &mut pusher, "XGROUP CREATE stream group $ MKSTREAM", &["OK"]);
    slow_links(world);
    for (pop, push) in [
        ("BLPOP list 0", "RPUSH list job"),
        ("BLMOVE list doing LEFT RIGHT 0", "RPUSH list job"),
        ("BZPOPMIN other zset 0", "ZADD zset 1 job"),
        ("XREADGROUP GROUP group me BLOCK 0 STREAMS stream >", "XADD stream * field job"),
    ] {
        for _ in 0..2 {
            let mut worker = block(world, POD, pop);
            let (began, before) = (story::now(), decisions(world));
            ask(world, &mut pusher, push);
            let (served, mut replies) = world.hear(&mut worker, 1, pop);
            check(replies.pop().is_some_and(|said| words(pop, said).contains(&"job".to_owned())), || pop.to_owned());
            // A decision is counted once it is settled.
            world.pass(BLOCKED_WITHIN);
            let (trips, decisions) = (round_trips(served - began), decisions(world) - before);
            check(trips <= WRITE_TRIPS && decisions == 1, || {
                format!("{pop}: {trips} round trips, {decisions} decisions")
            });
        }
    }
    world.pass(5 * BLOCKED_WITHIN);
    let before = decisions(world);
    world.pass(20 * BLOCKED_WITHIN);
    check(decisions(world) == before, || format!("idle workers caused {} decisions", decisions(world) - before));
    expect(world, &mut pusher, "RPUSH idle:7 job", &["1"]);
    world.hear(&mut idle[7], 1, "the worker that has waited longest gets the job");
}

pub(super) fn many_workers_are_served_as_soon_as_few(world: &mut Pods) {
    let mut pusher = world.connect(OTHER_POD);
    slow_links(world);
    let [few, many] = [(50, 1), (1_800, 20)].map(|(count, queues)| {
        let queue = |n: usize| format!("of-{count}:{}", n % queues);
        let mut workers: Vec<_> = (0..count).map(|_| world.connect(POD)).collect();
        workers.iter().enumerate().for_each(|(n, worker)| worker.send(&format!("BRPOP {} 0", queue(n))));
        world.pass(3 * BLOCKED_WITHIN);
        let serve = |n| {
            let began = story::now();
            ask(world, &mut pusher, &format!("LPUSH {} job", queue(n)));
            world.until("a worker has the job", |_| workers.iter_mut().any(|worker| !worker.heard().is_empty()));
            story::now() - began
        };
        (0..20).map(serve).max().unwrap()
    });
    check(many <= 2 * few, || format!("a job took {many:?} to one of many workers, and {few:?} to one of few"));
}

/// The write of a voter that is not the home wakes the pop key by key, in the order of their names.
pub(super) fn keys_keep_their_priority(world: &mut Pods) {
    for voter in 0..VOTERS {
        let (pop, mut pusher) = (format!("BLPOP urgent:{voter} later:{voter} 0"), world.connect(voter));
        let mut worker = block(world, POD, &pop);
        ask(world, &mut pusher, &format!("MULTI\r\nRPUSH later:{voter} 2\r\nRPUSH urgent:{voter} 1\r\nEXEC"));
        let job = world.hear(&mut worker, 1, &pop).1.into_iter().flat_map(|said| words(&pop, said)).next_back();
        check(job.as_deref() == Some("1"), || format!("{pop} has got job {job:?}"));
    }
    // A value of another type is an error only to a pop that has not waited.
    let (mut worker, mut pusher) = (block(world, POD, "BLPOP text jobs 0"), world.connect(OTHER_POD));
    ask(world, &mut pusher, "SET text 1\r\nRPUSH jobs job");
    check(job_of(world, &mut worker) == ["job"], || "the worker has no job".to_owned());
}

pub(super) fn readers_wait_at_home(world: &mut Pods) {
    const READ: &str = "XREAD BLOCK 0 STREAMS other stream $ $";
    let mut writer = world.connect(OTHER_POD);
    expect(world, &mut writer, "XADD stream 1 field old", &["1-0"]);
    slow_links(world);
    let mut readers: Vec<_> = (0..40).map(|n| world.connect(POD + n % 2)).collect();
    for id in 2..5 {
        readers.iter().for_each(|reader| reader.send(READ));
        world.pass(BLOCKED_WITHIN);
        let began = story::now();
        let took = ask(world, &mut writer, &format!("XADD stream {id} field new")).0;
        for reader in &mut readers {
            let (served, mut replies) = world.hear(reader, 1, READ);
            let (got, late) = (replies.pop().map(|said| words(READ, said)), (served - began).saturating_sub(took));
            let is_entry = got.as_ref().is_some_and(|got| *got == ["stream", &format!("{id}-0"), "field", "new"]);
            check(is_entry && round_trips(late) == 0, || format!("{got:?}, {late:?} after the writer's reply"));
        }
    }
    // One voter's writes reach the home only as commits.
    for voter in 0..VOTERS {
        readers.iter().for_each(|reader| reader.send(READ));
        world.pass(BLOCKED_WITHIN);
        ask(world, &mut world.connect(voter), "XADD stream * field new");
        let mut served: Vec<_> = readers.iter_mut().map(|reader| world.hear(reader, 1, READ).0).collect();
        served.sort_unstable();
        let spread = served[served.len() - 1] - served[0];
        check(round_trips(spread) == 0, || format!("the last reader was served {spread:?} after the first"));
    }
    expect(world, &mut readers[0], "XREAD BLOCK 500 STREAMS stream $", &[]);
}

/// Each new reader makes the pod send its standing request anew.
pub(super) fn readers_come_and_go(world: &mut Pods) {
    slow_links(world);
    let mut waiting = [block(world, POD, "XREAD BLOCK 0 STREAMS stream 0"), block(world, POD, "BLPOP jobs 0")];
    let (voter, mut others) = (world.connect(0), Vec::new());
    for n in 0..150 {
        if n == 30 {
            voter.send("XADD stream * field job\r\nRPUSH jobs job");
        }
        others.push(world.connect(POD));
        others[n].send(&format!("XREAD BLOCK 300 STREAMS other:{n} 0"));
        world.pass(Duration::from_millis(10));
    }
    check(waiting.iter_mut().all(|client| client.heard().len() == 1), || "a client still waits".to_owned());
}

/// It has joined the other without a try.
pub(super) fn unblocked_worker(world: &mut Pods) {
    slow_links(world);
    for voter in 0..VOTERS {
        let (_other, mut worker) = (block(world, POD, "BLPOP jobs 0"), world.connect(POD));
        let id = ask(world, &mut worker, "CLIENT ID").1.concat();
        worker.send("BLPOP jobs 0");
        world.pass(BLOCKED_WITHIN);
        expect(world, &mut world.connect(POD), &format!("CLIENT UNBLOCK {id}"), &["1"]);
        ask(world, &mut world.connect(voter), "RPUSH jobs job job");
        check(job_of(world, &mut worker).is_empty(), || "the unblocked worker has a job".to_owned());
        world.pass(BLOCKED_WITHIN);
        expect(world, &mut world.connect(voter), "LPOP jobs 9", &["job"]);
    }
}

/// As Sidekiq's threads do, each worker blocks again as soon as it has timed out.
pub(super) fn idle_workers_share_tries(world: &mut Pods) {
    const WORKERS: u32 = 200;
    const POPS: usize = 5;
    slow_links(world);
    let pod = world.name(POD);
    let (before, decisions_before) = (world.weather.traffic(&pod).0, counters::of(&pod, DECISION));
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        workers.push(world.connect(POD));
        workers.last().inspect(|worker| worker.send(&["BRPOP high default low 2"; POPS].join("\r\n")));
        world.pass(2 * BLOCKED_WITHIN / WORKERS);
    }
    for worker in &mut workers {
        let (_, replies) = world.hear(worker, POPS, "the pops time out");
        check(replies.into_iter().all(|said| words("a pop", said).is_empty()), || "a pop has a reply".to_owned());
    }
    let requests = world.weather.traffic(&pod).0 - before;
    check(requests <= 12 * POPS, || format!("{requests} requests"));
    check(counters::of(&pod, DECISION) == decisions_before, || "the pod has written a receipt".to_owned());
}

/// The later workers join a group whose pod does not know of the jobs yet. The home serves fewer in their time than they are.
pub(super) fn no_timeout_beside_jobs(world: &mut Pods) {
    const POP: &str = "BLPOP jobs 0.5";
    slow_links(world);
    for voter in 0..VOTERS {
        let (mut voter, mut workers) = (world.connect(voter), (0..100).map(|_| world.connect(POD)).collect::<Vec<_>>());
        let (early, late) = workers.split_at_mut(20);
        early.iter().for_each(|worker| worker.send(POP));
        world.pass(Duration::from_millis(WAY_MS));
        ask(world, &mut voter, &format!("RPUSH jobs{}", " job".repeat(200)));
        late.iter().for_each(|worker| worker.send(POP));
        let idle = late.iter_mut().map(|worker| job_of(world, worker)).filter(Vec::is_empty).count();
        check(idle == 0, || format!("{idle} workers have timed out"));
        ask(world, &mut voter, "DEL jobs");
        world.pass(BLOCKED_WITHIN);
    }
}

/// Begins to push the second job for a worker, and lets a random part of its way pass.
fn push_for_worker(world: &mut Pods, timeout: f64, before_push: impl FnOnce(&mut Pods)) -> (Client, Client) {
    let (mut pusher, mut worker) = (world.connect(OTHER_POD), block(world, POD, "BLPOP jobs 0"));
    expect(world, &mut pusher, "RPUSH jobs first", &["1"]);
    world.hear(&mut worker, 1, "the first job");
    worker.send(&format!("BLPOP jobs {timeout}"));
    world.pass(BLOCKED_WITHIN);
    before_push(world);
    pusher.send("RPUSH jobs second");
    let moment = Duration::from_millis(world.random.random_range(0..WAY_MS));
    world.pass(moment);
    (pusher, worker)
}

pub(super) fn nothing_is_lost_or_doubled(world: &mut Pods) {
    slow_links(world);
    for _ in 0..8 {
        tell!("the client times out");
        let timeout = BLOCKED_WITHIN.as_secs_f64() + world.random.random_range(0..WAY_MS) as f64 / 1e3 - 0.1;
        let (pusher, mut worker) = push_for_worker(world, timeout, |_| {});
        let got = job_of(world, &mut worker);
        expect_job_once(world, pusher, &got);
    }
    tell!("the pod has died unnoticed");
    let (pusher, _worker) = push_for_worker(world, 0.0, |world| world.kill(POD));
    world.pass(2 * IDLE_LIMIT);
    expect_job_once(world, pusher, &[]);
    world.boot(POD);
    for voter in (0..VOTERS).map(Some).chain([None]) {
        world.until_ready(world.pods.len());
        let (pusher, mut worker) = push_for_worker(world, 0.0, |_| {});
        match voter {
            Some(voter) => world.kill(voter),
            None => (0..VOTERS).for_each(|voter| {
                world.restart(voter);
                world.until_ready(VOTERS);
            }),
        }
        let got = job_of(world, &mut worker);
        expect_job_once(world, pusher, &got);
        voter.inspect(|voter| world.boot(*voter));
    }
}

/// The pod lives, but its home may think otherwise, and put the job back while the pod claims it.
pub(super) fn pod_is_cut_off(world: &mut Pods) {
    slow_links(world);
    for cut_for in [IDLE_LIMIT / 2, 2 * IDLE_LIMIT] {
        let (pusher, mut worker) = push_for_worker(world, 0.0, |_| {});
        for voter in 0..VOTERS {
            world.weather.cut(&world.name(POD), &world.name(voter));
            world.weather.cut(&world.name(voter), &world.name(POD));
        }
        world.pass(cut_for);
        slow_links(world);
        let got = job_of(world, &mut worker);
        expect_job_once(world, pusher, &got);
    }
}

/// The pod still reaches it, and gets its heartbeats.
pub(super) fn home_loses_its_majority(world: &mut Pods) {
    for cut_off in 0..VOTERS {
        let mut worker = block(world, POD, "BLPOP jobs 0");
        for other in (0..VOTERS).filter(|other| *other != cut_off) {
            world.weather.cut(&world.name(cut_off), &world.name(other));
            world.weather.cut(&world.name(other), &world.name(cut_off));
        }
        world.pass(2 * IDLE_LIMIT);
        let began = story::now();
        expect(world, &mut world.connect((cut_off + 1) % VOTERS), "RPUSH jobs job", &["1"]);
        let got = job_of(world, &mut worker);
        check(got == ["job"] && story::now() - began < IDLE_LIMIT, || {
            format!("{got:?} after {:?}", story::now() - began)
        });
        world.weather.mend();
        world.until_ready(world.pods.len());
    }
}

/// The changes come from each voter in turn, so some reach the home only as commits.
pub(super) fn consumers_are_woken(world: &mut Pods) {
    for voter in 0..VOTERS {
        let mut voter = world.connect(voter);
        let groups = ["one first", "two first", "one second"].map(|group| format!("XGROUP CREATE {group} $ MKSTREAM"));
        ask(world, &mut voter, &format!("XADD one 1 field old\r\n{}", groups.join("\r\n")));
        let mut first = block(world, POD, "XREADGROUP GROUP first me BLOCK 0 STREAMS one two > >");
        let mut second = block(world, OTHER_POD, "XREADGROUP GROUP second me BLOCK 0 STREAMS one >");
        expect(world, &mut voter, "XGROUP SETID one second 0", &["OK"]);
        world.pass(BLOCKED_WITHIN);
        check(matches!(&second.heard()[..], [Said::Words(_)]), || "the consumer that came second sleeps".to_owned());
        expect(world, &mut voter, "DEL one", &["1"]);
        world.pass(BLOCKED_WITHIN);
        check(matches!(&first.heard()[..], [Said::Unknown(_)]), || {
            "the consumer of a deleted stream sleeps".to_owned()
        });
        expect(world, &mut voter, "DEL two", &["1"]);
    }
}

fn job_of(world: &mut Pods, worker: &mut Client) -> Vec<String> {
    let (_, replies) = world.hear(worker, 1, "the worker's reply");
    replies.into_iter().flat_map(|said| words("the pop", said)).skip(1).collect()
}

/// The second job is what the worker `got`, or else it is in the queue. That is empty afterwards.
fn expect_job_once(world: &mut Pods, mut pusher: Client, got: &[String]) {
    let pushed = world.hear(&mut pusher, 1, "the push").1;
    world.pass(IDLE_LIMIT);
    let left = ask(world, &mut pusher, "LPOP jobs 9").1;
    let is_once = matches!(&pushed[..], [Said::Words(_)]) && [got, &left].concat() == ["second"];
    check(is_once, || format!("the push got {pushed:?}, the worker {got:?}, and {left:?} is left"));
}
