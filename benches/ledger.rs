//! Figures of the ledger alone: `cargo bench --no-default-features --bench ledger [-- PART
//! [SCALE]]`.
//!
//! Parts: durable, bulk, get, open, verify, budget, all. `benches/peers` compares the same workload
//! with other stores.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    clippy::wildcard_imports,
    reason = "figures for people; the workload is one vocabulary"
)]

#[path = "workload.rs"]
mod workload;

use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;

use evalmesh::cassette::{CassetteOptions, Durability, Tier};
use evalmesh::identity::Ed25519;
use evalmesh::ledger::{Compactor, FileStorage, Inspector, Visit};
use workload::*;

const RECORDS: u64 = 1_000_000;
const PLENTY: usize = 4 * 1024 * 1024 * 1024;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let scale = args.get(1).and_then(|scale| scale.parse().ok()).unwrap_or(1.0);
    let records = (RECORDS as f64 * scale) as u64;
    match args.first().map_or("all", String::as_str) {
        "durable" => durable(scale),
        "bulk" => bulk(records),
        "get" => get(records),
        "open" => open(records),
        "verify" => verify(records),
        "budget" => budget(records),
        // A process that dies with a full ledger, for `open`.
        "die" => die(Path::new(&args[2]), records),
        "first" => first(Path::new(&args[2]), records),
        "disk" => disk(Path::new(&args[2]), records),
        _ => {
            durable(scale);
            bulk(records);
            get(records);
            open(records);
            verify(records);
            budget(records);
        }
    }
}

fn directory() -> tempfile::TempDir {
    match std::env::var_os("BENCH_DIR") {
        Some(dir) => tempfile::tempdir_in(dir).expect("a directory"),
        None => tempfile::tempdir().expect("a directory"),
    }
}

fn durable(scale: f64) {
    for (callers, count) in [(1, 20_000.0), (16, 150_000.0), (128, 500_000.0)] {
        let count = (count * scale) as u64;
        let rates = (0..3).map(|_| {
            let dir = directory();
            let store = Ours::open(dir.path(), Durability::Durable, 0);
            let rate = appends(&store, callers, 0, count);
            store.recorder.close().expect("closes");
            rate
        });
        println!("durable appends, {callers:>3} callers: {:>9.0} /s", median(rates.collect()));
    }
}

fn bulk(records: u64) {
    let dir = directory();
    let before = written();
    let store = Ours::open(dir.path(), Durability::Written, 0);
    let begun = now();
    appends(&store, 1024, 0, records);
    store.recorder.close().expect("closes");
    let rate = records as f64 / begun.elapsed().as_secs_f64();
    let cpu = process_cpu().as_secs_f64() * 1e6 / records as f64;
    let amplification = (written() - before) as f64 / (records as f64 * VALUE as f64);
    println!(
        "bulk appends: {rate:>9.0} /s, {cpu:.2} us CPU each, {amplification:.3} bytes \
         written for each byte of payload"
    );
}

fn get(records: u64) {
    let dir = directory();
    let store = Ours::open(dir.path(), Durability::Written, PLENTY);
    appends(&store, 1024, 0, records);
    let ram = gets(records, records, |n| store.get(n));
    println!("random get, RAM tier: {ram:.3} us CPU");
    let map: std::collections::HashMap<[u8; 32], Vec<u8>> =
        (0..records).map(|n| (*key(n).as_bytes(), value(n).to_vec())).collect();
    let plain = gets(records, records, |n| {
        map.get(key(n).as_bytes()).map_or(0, |value| black_box(value.clone()).len())
    });
    println!("random get, HashMap: {plain:.3} us CPU; ratio {:.2}", ram / plain);
    drop(map);
    store.recorder.close().expect("closes");
    drop(store);
    let store = Ours::open(dir.path(), Durability::Written, 0);
    let cold = gets(records, records, |n| store.get(n));
    let disk = gets(records, records, |n| store.get(n));
    let stats = store.cassette().stats();
    println!("random get, disk tier: {disk:.3} us CPU ({cold:.3} the first time)");
    println!("index: {:.1} bytes a record", stats.index_bytes as f64 / records as f64);
    assert!(matches!(store.cassette().lookup(key(1)), Ok(evalmesh::cassette::Lookup::Hit(held))
            if held.tier == Tier::Disk));
}

/// How fast everything is checked: frames, payloads, leaves, roots.
fn verify(records: u64) {
    let dir = directory();
    let store = Ours::open(dir.path(), Durability::Written, 0);
    appends(&store, 1024, 0, records);
    store.recorder.close().expect("closes");
    let storage = FileStorage::read_only(dir.path());
    for _ in 0..3 {
        let (mut bytes, mut entries, mut findings) = (0, 0_u64, 0);
        let begun = thread_cpu();
        let inspector = Inspector::open(&storage).expect("reads").expect("a ledger");
        let mut visit = |visited: Visit<'_>| match visited {
            Visit::Progress(more) => bytes += more,
            Visit::Entry { .. } => entries += 1,
            Visit::Finding(_) => findings += 1,
        };
        inspector.verify(&Ed25519, &mut visit).expect("reads");
        let spent = thread_cpu().saturating_sub(begun).as_secs_f64();
        assert_eq!((entries, findings), (records + 1, 0));
        println!(
            "verify: {:.2} GB/s of one core, {:.2} us a record",
            bytes as f64 / spent / 1e9,
            spent * 1e6 / records as f64
        );
    }
}

/// How long one record takes at most while the ledger is kept within a disk budget, compared with a
/// plain file that is written and synced by as many callers in the same run.
fn budget(records: u64) {
    const CALLERS: u64 = 16;
    let dir = directory();
    let bytes = records * VALUE as u64 / 8;
    let (ram_bytes, durability) = (0, Some(Durability::Durable));
    let options = CassetteOptions { ram_bytes, durability, disk_bytes: Some(bytes) };
    let store = Ours::open_with(&dir.path().join("ledger"), options);
    let file = std::fs::File::create(dir.path().join("plain")).expect("creates");
    let plain = |n: u64| {
        let value = value(n);
        file.write_all_at(&value, n * value.len() as u64).expect("writes");
        file.sync_data().expect("syncs");
    };
    let recorded = |n: u64| {
        let (done, outcome) = sync_channel(1);
        let wake = Box::new(move || {
            let _ = done.send(());
        });
        store.append(n, wake);
        outcome.recv().expect("it is recorded");
    };
    let is_done = AtomicBool::new(false);
    // Calls `write` until it was called for all records, or until `is_done`.
    let longest = |write: &(dyn Fn(u64) + Sync)| {
        let caller = |first: u64| {
            let all = (first..records).step_by(CALLERS as usize);
            let times = all.take_while(|_| !is_done.load(Ordering::Relaxed)).map(|n| {
                let begun = now();
                write(n);
                begun.elapsed().as_secs_f64() * 1e3
            });
            times.fold(0.0, f64::max)
        };
        thread::scope(|scope| {
            let callers = (0..CALLERS).map(|first| scope.spawn(move || caller(first)));
            let callers: Vec<_> = callers.collect();
            callers.into_iter().map(|caller| caller.join().expect("ends")).fold(0.0, f64::max)
        })
    };
    let (plain, ours) = thread::scope(|scope| {
        let plain = scope.spawn(|| longest(&plain));
        let ours = longest(&recorded);
        is_done.store(true, Ordering::Relaxed);
        (plain.join().expect("ends"), ours)
    });
    let used = Compactor::new(store.cassette().ledger().clone()).disk_bytes().expect("counts");
    println!("budget of {bytes} bytes, {used} used: longest record {ours:.1} ms");
    println!("a plain file in the same run: longest write and sync {plain:.1} ms");
}

fn die(path: &Path, records: u64) {
    let store = Ours::open(path, Durability::Batched(std::time::Duration::from_millis(5)), 0);
    appends(&store, 1024, 0, records);
    std::process::abort();
}

/// Opens and gets once, in a process of its own.
fn first(path: &Path, records: u64) {
    let begun = now();
    let store = Ours::open(path, Durability::Durable, 0);
    let opened = begun.elapsed();
    assert_eq!(store.get(records / 3), VALUE);
    let done = begun.elapsed();
    let ms = |time: std::time::Duration| time.as_secs_f64() * 1e3;
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let memory =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a line").trim();
    println!(
        "{:.2} ms (open {:.2} ms; CPU {:.2} ms); {memory} of memory",
        ms(done),
        ms(opened),
        ms(thread_cpu())
    );
    store.recorder.close().expect("closes");
}

fn open(records: u64) {
    let dir = directory();
    let scale = (records as f64 / RECORDS as f64).to_string();
    let run = |part: &str| {
        let exe = std::env::current_exe().expect("a path");
        let output = Command::new(exe).args([part, &scale]).arg(dir.path()).output().expect("runs");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    run("die");
    println!("open and first get after a kill: {}", run("first"));
    for _ in 0..3 {
        println!("open and first get after a clean close: {}", run("first"));
    }
}

/// Random gets from a ledger that is there already, for a profiler.
fn disk(path: &Path, records: u64) {
    let store = Ours::open(path, Durability::Written, 0);
    println!("{:.3} us CPU", gets(4 * records, records, |n| store.get(n)));
}
