//! Calls that cost money: they are finished and recorded, whoever gives up.

use super::*;

/// An observed tool that takes a while and counts its runs.
fn model(host: &Host, runs: &Arc<AtomicU64>) -> Tool<u8, u8, ToolError> {
    let runs = Arc::clone(runs);
    let ask = move |_: Call, question: u8| {
        runs.fetch_add(1, Ordering::SeqCst);
        async move {
            tokio::time::sleep(Duration::from_millis(200)).await;
            Ok(question + 1)
        }
    };
    host.tool("model", 1, ask).observed()
}

/// Calls the model, and gives up as soon as it has started.
async fn give_up(host: &Host, runs: &Arc<AtomicU64>, question: u8) {
    let (tool, before) = (model(host, runs), runs.load(Ordering::SeqCst));
    let started = async {
        while runs.load(Ordering::SeqCst) == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        () = started => {}
        _ = tool.call(&question) => panic!("it takes longer"),
    }
}

#[tokio::test]
async fn a_call_is_recorded_although_its_caller_gave_up_and_its_process_ends() {
    let folder = tempfile::tempdir().expect("a folder");
    let runs = Arc::<AtomicU64>::default();
    let open = async || Node::open(folder.path()).await.expect("a node");
    let (owner, client) = (open().await, open().await);
    give_up(&client, &runs, 1).await;
    client.close().await;
    let origin = async |host: &Host, question| {
        let called = model(host, &runs).call(&question).await.expect("an answer");
        assert_eq!(called.value, question + 1);
        called.origin
    };
    assert_eq!(origin(&owner, 1).await, Origin::Ram);
    give_up(&owner, &runs, 2).await;
    owner.close().await;
    let later = open().await;
    assert_eq!(origin(&later, 2).await, Origin::Disk);
    assert_eq!(runs.load(Ordering::SeqCst), 2);
    later.close().await;
}

#[test]
fn shutdown_waits_for_a_call_whose_caller_gave_up() {
    let folder = tempfile::tempdir().expect("a folder");
    let start = || Node::builder().data_dir(folder.path()).start().expect("a node");
    let runs = Arc::<AtomicU64>::default();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("one");
    let node = start();
    runtime.block_on(give_up(&node.clone().into(), &runs, 1));
    node.shutdown();
    let called = blocking(model(&start().into(), &runs).lookup(&1)).expect("recorded");
    assert_eq!((called.value, runs.load(Ordering::SeqCst)), (2, 1));
}

#[tokio::test]
async fn after_a_failure_only_one_of_those_who_wait_pays_again() {
    let (host, runs) =
        (Host::from(Node::builder().start().expect("a node")), Arc::<AtomicU64>::default());
    let counted = Arc::clone(&runs);
    let model = host.tool("model", 1, move |_: Call, (): ()| {
        let is_first = counted.fetch_add(1, Ordering::SeqCst) == 0;
        async move {
            tokio::time::sleep(Duration::from_millis(300)).await;
            if is_first { Err(ToolError("429".to_owned())) } else { Ok(()) }
        }
    });
    let model = model.observed().identity("model").key(&());
    let results = futures::future::join_all((0..200).map(|_| model.call(&()))).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 1);
    assert_eq!(runs.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn first_runs_that_overlap_and_read_different_files_are_both_kept() {
    let host = Host::from(Node::builder().start().expect("a node"));
    let (begun, mut has_begun) = tokio::sync::mpsc::channel(2);
    let review = host.tool("review", 1, move |call: Call, (): ()| {
        let begun = begun.clone();
        async move {
            let text = call.read_to_string(&call.list(".").await?[0]).await?;
            if text == "slow" {
                let (release, released) = tokio::sync::oneshot::channel::<()>();
                begun.send(release).await.expect("the test waits");
                drop(released.await);
            }
            Ok::<_, ToolError>(text)
        }
    });
    let review = review.observed().key(&());
    let [slow, quick] = ["slow", "quick"].map(|name| {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join(name), name).expect("writable");
        (review.in_dir(dir.path()), dir)
    });
    let overtake = async {
        let _release = has_begun.recv().await;
        quick.0.call(&()).await
    };
    tokio::try_join!(slow.0.refresh(&()), overtake).expect("answers");
    assert_eq!(slow.0.lookup(&()).await.expect("a hit").value, "slow");
    assert_eq!(quick.0.lookup(&()).await.expect("a hit").value, "quick");
}
