//! Calls over QUIC. Each has its own stream, with a request one way and answers the other. Either end may cancel it.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{ReadError, RecvStream, SendStream, VarInt};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::close::{CALL_CANCELLED, CloseCause};
use super::link::{Messages, QuicLink};
use super::shared::QuicState;
use super::streams;
use crate::timers::CALL_REQUEST_TIMEOUT;
use crate::transport::registry::LiveConnection as _;
use crate::transport::wire::length_prefix;
use crate::transport::{CALL_ANSWERS_MAX, Call, CallError, MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};

type Answers = mpsc::Receiver<Result<Bytes, CallError>>;

/// Sends `request`; its answers come out of the receiver. Waits while [`super::super::CALLS_PER_PEER_MAX`] are open.
pub(super) async fn ask(link: &Arc<QuicLink>, request: Bytes) -> Result<Answers, CallError> {
    if request.len() > REQUEST_BYTES_MAX {
        return Err(CallError::TooLarge { bytes: request.len() });
    }
    let permit = tokio::select! {
        permit = Arc::clone(&link.calls).acquire_owned() => permit.map_err(|_| broken(link, "it closes"))?,
        error = link.connection.closed() => return Err(broken(link, &CloseCause::of(&error).into_reason())),
    };
    let (mut send, recv) = link.connection.open_bi().await.map_err(|error| broken(link, &error.to_string()))?;
    let mut chunks = [Bytes::copy_from_slice(&length_prefix(&request)), request];
    send.write_all_chunks(&mut chunks).await.map_err(|error| broken(link, &error.to_string()))?;
    let _ = send.finish();
    let (to_caller, answers) = mpsc::channel(CALL_ANSWERS_MAX);
    tokio::spawn(read_answers(Arc::clone(link), recv, to_caller, permit));
    Ok(answers)
}

/// Passes a call's answers to the caller until the stream ends or the caller drops its receiver. A break is passed on as an error.
async fn read_answers(
    link: Arc<QuicLink>,
    recv: RecvStream,
    to_caller: mpsc::Sender<Result<Bytes, CallError>>,
    _permit: OwnedSemaphorePermit,
) {
    let mut answers = Messages::new(recv, MESSAGE_BYTES_MAX);
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            () = to_caller.closed() => return answers.stop(CALL_CANCELLED),
        };
        let answer = match answer {
            Ok(Some(answer)) => Ok(answer),
            // The normal end: the stream has ended without an error, and not in the middle of a message.
            Ok(None) if answers.broken.is_none() && answers.is_at_boundary() => return,
            Ok(None) => Err(broken(&link, &describe_failure(answers.broken.take()))),
            Err(reason) => Err(broken(&link, &reason)),
        };
        let last = answer.is_err();
        if to_caller.send(answer).await.is_err() || last {
            return answers.stop(CALL_CANCELLED);
        }
    }
}

/// Why a stream of answers broke, in words. `None` means that it ended in the middle of a message.
fn describe_failure(error: Option<ReadError>) -> String {
    match error {
        None => "an answer was cut short".to_owned(),
        Some(ReadError::ConnectionLost(error)) => CloseCause::of(&error).into_reason(),
        Some(ReadError::Reset(_)) => "it gave the call up".to_owned(),
        Some(error) => error.to_string(),
    }
}

fn broken(link: &QuicLink, reason: &str) -> CallError {
    CallError::Broken(link.node().clone(), reason.to_owned())
}

/// Accepts the peer's calls until the connection ends, and hands each on. QUIC's limit on streams bounds how many are open.
pub(super) async fn serve(link: Arc<QuicLink>, shared: Arc<QuicState>) {
    let mut open = JoinSet::new();
    while let Ok((send, recv)) = link.connection.accept_bi().await {
        while open.try_join_next().is_some() {}
        open.spawn(accept(Arc::clone(&link), Arc::clone(&shared), send, recv));
    }
}

async fn accept(link: Arc<QuicLink>, shared: Arc<QuicState>, mut send: SendStream, recv: RecvStream) {
    let mut messages = Messages::new(recv, REQUEST_BYTES_MAX);
    if let Ok(Ok(Some(request))) = timeout(CALL_REQUEST_TIMEOUT, messages.next()).await {
        let Some(group) = streams::group_of(&request) else {
            drop(messages);
            return answer(link, Answering { send, complete: false }, request, &shared.inbox.calls).await;
        };
        let accepted = shared.streams.lock()[group].clone();
        if let Some(accepted) = accepted {
            return drop(accepted.send(streams::of(send, messages)).await);
        }
    }
    let _ = send.reset(VarInt::from_u32(CALL_CANCELLED));
}

/// The stream of answers. Dropping it before it is `complete`, even in a panic, resets the stream. So the caller cannot mistake answers
/// that were cut short for all of them.
struct Answering {
    send: SendStream,
    complete: bool,
}

impl Drop for Answering {
    fn drop(&mut self) {
        if !self.complete {
            let _ = self.send.reset(VarInt::from_u32(CALL_CANCELLED));
        }
    }
}

/// Serves one incoming call: hands its request to `calls`, and writes the handler's answers to the stream.
async fn answer(link: Arc<QuicLink>, mut stream: Answering, request: Bytes, calls: &mpsc::Sender<Call>) {
    let (answers, mut from_handler) = mpsc::channel(CALL_ANSWERS_MAX);
    let cancelled = stream.send.stopped();
    tokio::pin!(cancelled);
    tokio::select! {
        sent = calls.send(Call { node: link.node().clone(), request, answers }) => if sent.is_err() { return },
        _ = &mut cancelled => return,
    }
    loop {
        let answer = tokio::select! {
            answer = from_handler.recv() => answer,
            _ = &mut cancelled => return,
        };
        let Some(answer) = answer else { break };
        if answer.len() > MESSAGE_BYTES_MAX {
            tracing::error!(peer = %link.node(), bytes = answer.len(), "an answer is too large: call given up");
            return;
        }
        let mut chunks = [Bytes::copy_from_slice(&length_prefix(&answer)), answer];
        if stream.send.write_all_chunks(&mut chunks).await.is_err() {
            return;
        }
    }
    stream.complete = stream.send.finish().is_ok();
}
