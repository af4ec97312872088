//! The stream between two nodes. As in a node, a task on the network thread handles the frames.

use std::time::Duration;

use bytes::Bytes;
use evalmesh::id::NodeId;
use evalmesh::identity::Identity;
use evalmesh::net::{FleetSecret, Net, NetConfig, NetEvent, TransportKind};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Client, Failure, SIZE, Server, Window};

fn start(seed: u8, peers: Vec<String>) -> Result<(Net, mpsc::Receiver<NetEvent>), Failure> {
    let (sender, events) = mpsc::channel(4096);
    let listen = if peers.is_empty() { vec!["127.0.0.1:0".parse()?] } else { Vec::new() };
    let peers = peers.iter().map(|peer| peer.parse()).collect::<Result<_, _>>()?;
    let (identity, secret) = (Identity::from_seed([seed; 32]), FleetSecret::from_bytes([3; 32]));
    let net = Net::start(
        NetConfig {
            identity,
            secret,
            listen,
            peers,
            known_peers: None,
            mdns: false,
            transport: TransportKind::default(),
        },
        sender,
    )?;
    Ok((net, events))
}

/// Returns every frame.
pub(super) async fn serve() -> Result<(), Failure> {
    let (net, mut events) = start(1, Vec::new())?;
    println!("{}", net.local_addrs()[0]);
    let runtime = net.runtime();
    let serve = async move {
        while let Some(event) = events.recv().await {
            if let NetEvent::Frame { from, bytes } = event {
                net.send(from, bytes)?;
            }
        }
        Ok(())
    };
    runtime.spawn(serve).await?
}

pub(super) struct Stream {
    /// `None` while requests are in flight.
    link: Option<Link>,
    runtime: Handle,
    server: Server,
}

struct Link {
    net: Net,
    events: mpsc::Receiver<NetEvent>,
    peer: NodeId,
}

pub(super) async fn client() -> Result<Stream, Failure> {
    let (server, address) = Server::start("stream-server").await?;
    let (net, mut events) = start(2, vec![address])?;
    loop {
        match events.recv().await.ok_or("the network ended")? {
            NetEvent::Up { peer, .. } => {
                let runtime = net.runtime();
                return Ok(Stream { link: Some(Link { net, events, peer }), runtime, server });
            }
            NetEvent::DialFailed { reason, .. } => return Err(reason.to_string().into()),
            _ => {}
        }
    }
}

impl Link {
    async fn requests(&mut self, count: usize, in_flight: usize) -> Result<Vec<Duration>, Failure> {
        let request = Bytes::from(vec![7; SIZE]);
        let mut window = Window::new(count);
        let mut events = Vec::with_capacity(in_flight);
        while !window.done() {
            while window.send(in_flight) {
                self.net.send(self.peer, request.clone())?;
            }
            self.events.recv_many(&mut events, in_flight).await;
            for event in events.drain(..) {
                match event {
                    NetEvent::Frame { bytes, .. } if bytes.len() == SIZE => {
                        window.received(in_flight);
                    }
                    other => return Err(format!("{other:?}").into()),
                }
            }
        }
        Ok(window.times)
    }
}

impl Client for Stream {
    async fn requests(&mut self, count: usize, in_flight: usize) -> Result<Vec<Duration>, Failure> {
        let mut link = self.link.take().ok_or("the requests before these failed")?;
        let run = async move { (link.requests(count, in_flight).await, link) };
        let (times, link) = self.runtime.spawn(run).await?;
        self.link = Some(link);
        times
    }

    fn server(&self) -> u32 {
        self.server.pid()
    }
}
