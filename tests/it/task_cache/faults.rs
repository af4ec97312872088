//! The remote back end against a scripted server that fails, stalls and is slow, on a paused clock.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use ::bytes::Bytes;
use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::bytestream::{ReadRequest, ReadResponse, WriteResponse};
use futures::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::*;

const SIZE: usize = 6_000_000;
const PIECE: usize = SIZE / 6;

type Reply = Response<StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>>;

/// What the server does with a transfer.
#[derive(Clone, Copy)]
enum Step {
    Fail(Code),
    Stall,
    /// Reads an upload, and reports this size.
    Commit(usize),
    /// Reads an upload for 90 s, and then fails.
    Crawl,
    /// Sends this many pieces of a download, one in 15 s, and then this status.
    Pieces(usize, Code),
}

#[derive(Default)]
struct Script {
    steps: Vec<Step>,
    result: api::ActionResult,
    read_offsets: Vec<usize>,
}

fn reply(messages: Vec<Vec<u8>>, delay: Duration, code: Code) -> Reply {
    let data = stream::iter(messages).then(move |message| async move {
        sleep(delay).await;
        let len = u32::try_from(message.len()).expect("short").to_be_bytes();
        Frame::data(Bytes::from([&[0][..], &len, &message].concat()))
    });
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", i32::from(code).into());
    let frames = data.chain(stream::iter([Frame::trailers(trailers)]));
    Response::new(StreamBody::new(frames.map(Ok).boxed()))
}

fn unary(message: &impl Message) -> Reply {
    reply(vec![message.encode_to_vec()], Duration::ZERO, Code::Ok)
}

async fn decode<M: Message + Default>(body: Incoming) -> M {
    M::decode(body.collect().await.expect("a body").to_bytes().slice(5..)).expect("a message")
}

async fn handle(shared: Arc<Mutex<Script>>, request: Request<Incoming>) -> Reply {
    let script = || shared.lock().expect("nobody panics");
    let (head, mut body) = request.into_parts();
    let step = match head.uri.path().rsplit('/').next() {
        Some("FindMissingBlobs") => {
            let asked: api::FindMissingBlobsRequest = decode(body).await;
            let missing_blob_digests = asked.blob_digests;
            return unary(&api::FindMissingBlobsResponse { missing_blob_digests });
        }
        Some("UpdateActionResult") => {
            let update: api::UpdateActionResultRequest = decode(body).await;
            script().result = update.action_result.expect("a result");
            return unary(&script().result);
        }
        Some("GetActionResult") => return unary(&script().result),
        _ => script().steps.remove(0),
    };
    match step {
        Step::Fail(code) => reply(Vec::new(), Duration::ZERO, code),
        Step::Stall => std::future::pending().await,
        Step::Commit(size) => {
            body.collect().await.expect("a body");
            unary(&WriteResponse { committed_size: size.try_into().expect("small") })
        }
        Step::Crawl => {
            let start = Instant::now();
            while start.elapsed() < Duration::from_secs(90) {
                body.frame().await;
                sleep(Duration::from_millis(400)).await;
            }
            reply(Vec::new(), Duration::ZERO, Code::Unavailable)
        }
        Step::Pieces(count, code) => {
            let offset = decode::<ReadRequest>(body).await.read_offset.try_into().expect("small");
            script().read_offsets.push(offset);
            let encode = |data: &[u8]| ReadResponse { data: data.to_vec() }.encode_to_vec();
            let pieces = bytes(1, SIZE)[offset..].chunks(PIECE).take(count).map(encode).collect();
            reply(pieces, Duration::from_secs(15), code)
        }
    }
}

/// Stores a task, and restores it if the script goes on. Returns the offsets of the downloads.
async fn transfer(steps: &[Step]) -> Result<Vec<usize>, TaskError> {
    let script = Arc::new(Mutex::new(Script { steps: steps.to_vec(), ..Script::default() }));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = format!("grpc://{}", listener.local_addr().expect("bound"));
    let shared = Arc::clone(&script);
    let service = hyper::service::service_fn(move |request| {
        let reply = handle(Arc::clone(&shared), request);
        async { Ok::<_, Infallible>(reply.await) }
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let (stream, _) = listener.accept().await.expect("a client");
        stream.set_nodelay(true).expect("set");
        let mut server = http2::Builder::new(TokioExecutor::new());
        server.initial_stream_window_size(65_535);
        drop(server.serve_connection(TokioIo::new(stream), service).await);
    });
    // A paused clock jumps to the next timer, even while bytes are under way. This keeps it slow.
    tasks.spawn(async {
        loop {
            sleep(Duration::from_millis(50)).await;
            std::thread::sleep(Duration::from_micros(300));
        }
    });
    let workspace = workspace();
    let file = workspace.path().join("out");
    fs::write(&file, bytes(1, SIZE)).expect("written");
    let cache = TaskCache::connect(&address, "", None, workspace.path())?;
    cache.store(TASK, &TaskRun::default(), &["out"]).await?;
    if !script.lock().expect("nobody panics").steps.is_empty() {
        fs::remove_file(&file).expect("removed");
        cache.restore(&cache.find(TASK).await?.expect("a result")).await?;
    }
    Ok(script.lock().expect("nobody panics").read_offsets.clone())
}

#[tokio::test(start_paused = true)]
async fn only_errors_that_may_pass_are_retried() {
    for code in [Code::InvalidArgument, Code::NotFound, Code::OutOfRange, Code::DataLoss] {
        let failed = transfer(&[Step::Fail(code), Step::Commit(SIZE)]).await;
        assert!(matches!(failed, Err(TaskError::Refused(_))), "{code:?}: {failed:?}");
    }
    let steps = [Code::Unavailable, Code::Aborted, Code::AlreadyExists].map(Step::Fail);
    transfer(&steps).await.expect("another client has stored it");
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_stalls_or_is_cut_short_fails() {
    let error = transfer(&[Step::Stall]).await.expect_err("it times out");
    assert!(error.degrades() && error.to_string().contains("stalled"), "{error}");
    let error = transfer(&[Step::Commit(7); 3]).await.expect_err("it is not stored");
    assert!(error.degrades() && error.to_string().contains("7 of"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn long_transfers_are_resumed_and_retried() {
    let offsets = transfer(&[
        Step::Crawl,
        Step::Commit(SIZE),
        Step::Pieces(2, Code::Unavailable),
        Step::Pieces(0, Code::Unavailable),
        Step::Pieces(3, Code::Internal),
        Step::Pieces(3, Code::Ok),
    ]);
    assert_eq!(offsets.await.expect("restored"), [0, 2 * PIECE, 0, 3 * PIECE]);
}
