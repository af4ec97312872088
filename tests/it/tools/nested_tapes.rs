//! On a tape, too, a nested call gives what a direct one would.

use std::fs;
use std::path::Path;

use evalmesh::{Call, Node, Origin, Policy};

use super::nested::{Text, model, named, origin, outer, value};

/// An observation that gives `says`, after it has read the file `reads`.
fn agent(node: &Node, reads: &'static str, says: &'static str) -> Text {
    let function = move |call: Call, _: String| async move {
        call.exists(reads).await?;
        Ok(says.to_owned())
    };
    node.tool("agent", 1, function).observed().identity("agent").key(&())
}

async fn miss(tool: &Text) -> String {
    tool.lookup(&"file".to_owned()).await.expect_err("a miss").to_string()
}

fn merge(tape: &Path, parts: [&Path; 2]) {
    let text = parts.map(|part| fs::read_to_string(part).expect("a tape")).concat();
    fs::write(tape, text).expect("a directory");
}

#[tokio::test]
async fn a_tape_follows_the_inner_tool() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let taped =
        |version| outer(&node, model(&node, version, "small")).tape(top.path().join("tape"));
    value(&taped(1)).await;
    assert_eq!(value(&taped(1).with(Policy::Replay)).await, "small 1");
    assert!(taped(2).lookup(&"file".to_owned()).await.is_err());
    assert_eq!(value(&taped(2)).await, "small 2");
}

#[tokio::test]
async fn an_ambiguous_name_is_replayed_while_all_its_tools_are_the_same() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let taped = |inner| named(&node, "top", outer(&node, inner)).tape(top.path().join("tape"));
    let small = |version| model(&node, version, "small");
    let _other = model(&node, 1, "large");
    let recorder = taped(small(1));
    value(&recorder).await;
    assert_ne!(origin(&recorder).await, Origin::Computed, "this copy knows what it has captured");
    drop(recorder);

    assert_eq!(value(&taped(small(1)).with(Policy::Replay)).await, "small 1");
    let edited = taped(small(2));
    assert!(miss(&edited).await.contains("the definition of the tool model"));
    drop(edited);
    let moved = small(1).in_dir(top.path());
    assert!(miss(&taped(moved)).await.contains("the definition of the tool model"));
    let _small = small(1);
    assert_eq!(value(&taped(model(&node, 1, "large"))).await, "large 1");
}

#[tokio::test]
async fn after_a_merge_direct_and_nested_calls_agree() {
    for reads in [["a", "a"], ["a", "b"]] {
        let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
        let [tape, ours, theirs] = ["tape", "ours", "theirs"].map(|name| top.path().join(name));
        let inner = |reads, says| agent(&node, reads, says).in_dir(top.path());
        value(&inner(reads[0], "ours").tape(&ours)).await;
        value(&outer(&node, inner(reads[1], "theirs")).tape(&theirs)).await;

        merge(&tape, [&theirs, &ours]);
        let asks = outer(&node, inner("a", "new")).tape(&tape);
        assert_eq!(value(&asks.with(Policy::Replay)).await, "theirs", "{reads:?}");
        merge(&tape, [&ours, &theirs]);
        assert!(miss(&asks).await.contains("answer"), "{reads:?}");
        assert_eq!(value(&asks).await, "ours", "{reads:?}");
    }
}

#[tokio::test]
async fn a_refresh_replaces_all_entries_that_fit() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let [tape, one, other] = ["tape", "one", "other"].map(|name| top.path().join(name));
    let taped = |reads, says, tape| agent(&node, reads, says).in_dir(top.path()).tape(tape);
    value(&taped("a", "one", &one)).await;
    value(&taped("b", "other", &other)).await;
    merge(&tape, [&one, &other]);
    value(&taped("c", "the new one", &tape).with(Policy::WriteOnly)).await;
    assert_eq!(value(&taped("c", "not run", &tape)).await, "the new one");
}

#[tokio::test]
async fn a_hit_does_not_wait_for_a_run_in_another_directory() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let (has_begun, mut begun) = tokio::sync::mpsc::channel(1);
    let function = move |call: Call, file: String| {
        let has_begun = has_begun.clone();
        async move {
            if call.exists(&file).await? {
                return Ok("found".to_owned());
            }
            has_begun.send(()).await.expect("the test waits");
            std::future::pending().await
        }
    };
    let search: Text = node.tool("search", 1, function).key(&()).tape(top.path().join("tape"));
    fs::write(top.path().join("file"), "").unwrap();
    let (quick, slow) = (search.in_dir(top.path()), search.in_dir(top.path().join("other")));
    value(&quick).await;
    let meanwhile = async {
        begun.recv().await;
        origin(&quick).await
    };
    tokio::select! {
        _ = value(&slow) => unreachable!("it never ends"),
        origin = meanwhile => assert_eq!(origin, Origin::Disk),
    }
}

#[tokio::test]
async fn copies_that_have_asked_different_tools_of_one_name_are_not_replayed() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let copies = || {
        let taped = |size| outer(&node, model(&node, 1, size)).tape(top.path().join("tape"));
        ["small", "large"].map(taped)
    };
    let [small, large] = copies();
    for _ in 0..2 {
        assert_eq!([value(&small).await, value(&large).await], ["small 1", "large 1"]);
    }
    assert_ne!(origin(&small).await, Origin::Computed, "the other copy has left its entry");
    for copy in copies() {
        assert!(miss(&copy).await.contains("which of several tools with one name"));
    }
}

#[tokio::test]
async fn an_inner_tool_that_is_made_on_first_use_is_replayed() {
    let top = tempfile::tempdir().unwrap();
    for policy in [Policy::Normal, Policy::Replay] {
        let node = Node::builder().start().unwrap();
        let (own, made) = (node.clone(), std::sync::OnceLock::new());
        let function = move |call: Call, text: String| {
            let inner = made.get_or_init(|| model(&own, 1, "small")).clone();
            async move { Ok(call.ask(&inner, &text).await?.value) }
        };
        let lazy: Text = node.tool("lazy", 1, function).identity("lazy").key(&());
        let lazy = lazy.tape(top.path().join("tape")).with(policy);
        for text in ["first", "second"] {
            assert_eq!(lazy.call(&text.to_owned()).await.unwrap().value, "small 1");
        }
    }
}

#[tokio::test]
async fn a_forgotten_entry_does_not_come_back_with_its_nested_answer() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let (tape, text) = (top.path().join("tape"), "file".to_owned());
    let inner = agent(&node, "a", "same").in_dir(top.path()).tape(&tape);
    let asks = outer(&node, inner.clone()).tape(&tape);
    value(&asks).await;
    assert!(inner.forget(&text).await.unwrap() && asks.forget(&text).await.unwrap());
    value(&inner).await;
    assert_eq!(origin(&asks).await, Origin::Computed);
}

#[tokio::test]
async fn a_session_that_records_anew_keeps_its_runs_with_other_models() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    for policy in [Policy::WriteOnly, Policy::Replay] {
        for name in ["small", "large"] {
            let asks = outer(&node, model(&node, 1, name)).tape(top.path().join("tape"));
            assert_eq!(value(&asks.with(policy)).await, format!("{name} 1"));
        }
    }
}

#[tokio::test]
async fn a_copy_whose_entry_no_longer_fits_does_not_get_that_of_another() {
    for is_forgotten in [false, true] {
        let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
        let inner = |size| model(&node, 1, size).tape(top.path().join("tape"));
        let taped =
            |size| named(&node, "top", outer(&node, inner(size))).tape(top.path().join("tape"));
        // Otherwise the first entry is recorded while only one model exists.
        let _early = is_forgotten.then(|| inner("large"));
        let small = taped("small");
        value(&small).await;
        let large = taped("large");
        value(&large).await;
        if is_forgotten {
            assert!(inner("small").forget(&"file".to_owned()).await.unwrap());
        }
        assert!(miss(&small).await.contains("which of several tools with one name"));
    }
}

#[tokio::test]
async fn a_refresh_reaches_an_entry_that_was_recorded_while_a_sample_existed() {
    for is_recorded in [true, false] {
        let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
        let inner = model(&node, 1, "small");
        let middle = outer(&node, inner.clone());
        let saying = |says: &'static str| -> Text {
            let middle = middle.clone();
            let function = move |call: Call, text: String| {
                let middle = middle.clone();
                async move {
                    call.ask(&middle, &text).await?;
                    if says == "new" && !is_recorded {
                        let _ = call.now();
                    }
                    Ok(says.to_owned())
                }
            };
            let tool = node.tool("top", 1, function).observed().identity("top").key(&());
            tool.tape(top.path().join("tape"))
        };
        let sample = inner.sample(1);
        value(&saying("old")).await;
        drop(sample);
        value(&saying("new").with(Policy::WriteOnly)).await;
        let _sample = inner.sample(1);
        assert!(saying("").lookup(&"file".to_owned()).await.is_err());
    }
}

/// Makes the entries look like those of 0.1.
fn make_old(tape: &Path) {
    let without_former = |line: &str| match line.split_once(r#","former":"#) {
        Some((start, _)) => format!("{start}}}\n"),
        None => format!("{line}\n"),
    };
    let text: String =
        fs::read_to_string(tape).expect("a tape").lines().map(without_former).collect();
    fs::write(tape, text).expect("a directory");
}

#[tokio::test]
async fn an_old_entry_does_not_return_when_its_successor_is_outdated() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let tape = top.path().join("tape");
    // As in 0.1, the entry does not say how the tool of another node is defined.
    let other = Node::builder().start().unwrap();
    value(&outer(&node, model(&other, 1, "small")).tape(&tape)).await;
    make_old(&tape);
    let taped = |version| outer(&node, model(&node, version, "small")).tape(&tape);
    assert_eq!(value(&taped(2).with(Policy::Replay)).await, "small 1");
    assert_eq!(origin(&taped(1)).await, Origin::Computed);
    assert!(miss(&taped(2)).await.contains("the definition of the tool model"));
}

#[tokio::test]
async fn a_merge_does_not_bring_an_old_entry_back() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let [old, new, merged] = ["old", "new", "merged"].map(|name| top.path().join(name));
    let taped = |says, tape: &Path| agent(&node, "a", says).in_dir(top.path()).tape(tape);
    value(&taped("old", &old)).await;
    make_old(&old);
    value(&taped("new", &new)).await;
    merge(&merged, [&old, &new]);
    assert_eq!(value(&taped("unused", &merged)).await, "new");
}

#[tokio::test]
async fn an_entry_that_fits_again_does_not_hide_the_run_that_has_replaced_it() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let (tape, search) = (top.path().join("tape"), model(&node, 1, "small"));
    let asking = |prompts: &'static [&str]| -> Text {
        let search = search.clone();
        let function = move |call: Call, _: String| {
            let search = search.clone();
            async move {
                for prompt in prompts {
                    call.ask(&search, &(*prompt).to_owned()).await?;
                }
                Ok(prompts.concat())
            }
        };
        node.tool("agent", 1, function).observed().identity("agent").key(&()).tape(&tape)
    };
    value(&asking(&["a"])).await;
    assert!(search.tape(&tape).forget(&"a".to_owned()).await.unwrap());
    assert_eq!(value(&asking(&["a", "b"])).await, "ab");
    assert_eq!(value(&asking(&[]).with(Policy::Replay)).await, "ab");
}

#[tokio::test]
async fn an_observation_that_another_process_has_recorded_meanwhile_stays() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let [tape, theirs] = ["tape", "theirs"].map(|name| top.path().join(name));
    value(&agent(&node, "a", "theirs").tape(&theirs)).await;
    let shared = tape.clone();
    let ours: Text = node.tool("agent", 1, move |call: Call, _: String| {
        fs::copy(&theirs, &shared).unwrap();
        async move {
            call.exists("a").await?;
            Ok("ours".to_owned())
        }
    });
    let ours = ours.observed().identity("agent").key(&()).tape(&tape);
    assert_eq!(value(&ours).await, "theirs");
    assert_eq!(value(&ours.with(Policy::Replay)).await, "theirs");
}
