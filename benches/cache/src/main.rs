//! Writes and reads values in the build cache of a node, and in other caches in the same run.
//!
//! ```sh
//! cargo build --release
//! benches/run.sh cache -- target/release/evalmesh \
//!     [--casd buildbox-casd] [--nginx nginx]
//! ```
//!
//! Over gRPC each value is one `ByteStream` call, as Bazel makes them; over HTTP one request. All
//! servers have what was written in the page cache. `per CPU second` counts the processor time of
//! the server alone.

mod grpc;
mod http;
mod servers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use servers::Server;

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Requests at the same time.
const AT_ONCE: usize = 32;
/// Bytes of a value, and how many of them.
const SIZES: [(usize, usize); 3] = [(1024, 4000), (256 * 1024, 400), (8 * 1024 * 1024, 24)];

/// One connection to a cache.
pub(crate) trait Client: Send + 'static {
    fn write(&mut self, value: &Value) -> impl Future<Output = Result<(), Failure>> + Send;
    /// Returns how many bytes came.
    fn read(&mut self, value: &Value) -> impl Future<Output = Result<usize, Failure>> + Send;
}

pub(crate) struct Value {
    pub(crate) bytes: Vec<u8>,
    pub(crate) sha256: String,
}

/// Different values of this length, other ones for each `kind`.
fn values(len: usize, count: usize, kind: u64) -> Vec<Value> {
    let value = |number: usize| {
        let mut state = (number as u64 + 1) * (len as u64 + 7) + (kind << 40);
        let bytes = (0..len.div_ceil(8)).flat_map(|_| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state ^ (state >> 29)).to_le_bytes()
        });
        let bytes: Vec<u8> = bytes.take(len).collect();
        let sha256 = sha2::Digest::finalize(sha2::Digest::chain_update(
            <sha2::Sha256 as sha2::Digest>::new(),
            &bytes,
        ));
        let sha256 = sha256.iter().map(|byte| format!("{byte:02x}")).collect();
        Value { bytes, sha256 }
    };
    (0..count).map(value).collect()
}

/// Does this with all values, and prints how fast that was.
async fn measure<C: Client>(
    server: &Server,
    what: &str,
    values: &Arc<Vec<Value>>,
    clients: Vec<C>,
    writes: bool,
) -> Result<Vec<C>, Failure> {
    let (begin, cpu, next) = (Instant::now(), server.cpu()?, Arc::new(AtomicUsize::new(0)));
    let tasks = clients.into_iter().map(|mut client| {
        let (values, next) = (Arc::clone(values), Arc::clone(&next));
        tokio::spawn(async move {
            while let Some(value) = values.get(next.fetch_add(1, Ordering::Relaxed)) {
                if writes {
                    client.write(value).await?;
                } else if client.read(value).await? != value.bytes.len() {
                    return Err("a value has another length".into());
                }
            }
            Ok::<_, Failure>(client)
        })
    });
    let mut clients = Vec::new();
    for task in futures::future::join_all(tasks).await {
        clients.push(task??);
    }
    let (took, cpu) = (begin.elapsed().as_secs_f64(), server.cpu()? - cpu);
    let (count, len) = (values.len() as f64, values[0].bytes.len());
    let verb = if writes { "written" } else { "read" };
    println!(
        "{:14} {what:5} {len:>8} bytes {verb:8} {:>9.0} a second {:>9.0} per CPU second",
        server.name,
        count / took,
        count / cpu.as_secs_f64()
    );
    Ok(clients)
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let after = |name: &str| {
        let at = args.iter().position(|arg| arg == name)?;
        args.get(at + 1).cloned()
    };
    let program = args.first().ok_or("name the program `evalmesh`")?;
    let node = servers::evalmesh(program).await?;
    let casd = match after("--casd") {
        Some(program) => Some(servers::casd(&program).await?),
        None => None,
    };
    let nginx = match after("--nginx") {
        Some(program) => Some(servers::nginx(&program).await?),
        None => None,
    };
    for (len, count) in SIZES {
        let all = Arc::new(values(len, count, 1));
        for server in [Some(&node), casd.as_ref()].into_iter().flatten() {
            let clients = grpc::clients(server, AT_ONCE).await?;
            let clients = measure(server, "gRPC", &all, clients, true).await?;
            measure(server, "gRPC", &all, clients, false).await?;
        }
        // What is there already would not be written.
        let all = Arc::new(values(len, count, 2));
        for server in [Some(&node), nginx.as_ref()].into_iter().flatten() {
            let clients = http::clients(server, AT_ONCE).await?;
            let clients = measure(server, "HTTP", &all, clients, true).await?;
            measure(server, "HTTP", &all, clients, false).await?;
        }
    }
    Ok(())
}
