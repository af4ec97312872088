//! Binds the listeners of the libp2p swarm when `Driver`, the network thread, starts.
//!
//! A node always listens on TCP. If `Driver::transport` is QUIC, it also listens on the UDP port
//! with the same number, so that one address serves both transports.

use std::net::{SocketAddr, TcpListener};

use futures::StreamExt;
use libp2p::TransportError;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::{Swarm, SwarmEvent};
use tokio::time::timeout;

use super::Driver;
use crate::net::addr::{TransportKind, multiaddr, socket_addr};
use crate::net::behaviour::Behaviour;
use crate::net::error::NetError;
use crate::net::limits::LISTEN_TIMEOUT;
use crate::net::transport::{HandshakeError, handshake_error};

impl Driver {
    /// Listens on these addresses. Returns them with any port 0 replaced by the assigned one.
    pub(super) async fn listen(
        &mut self,
        wanted: &[SocketAddr],
    ) -> Result<Vec<SocketAddr>, NetError> {
        let mut bound = Vec::new();
        for addr in wanted {
            let port = self.listen_with(TransportKind::Tcp, *addr).await?;
            let addr = SocketAddr::new(addr.ip(), port);
            if self.transport != TransportKind::Tcp {
                self.listen_with(self.transport, addr).await?;
            }
            bound.push(addr);
        }
        Ok(bound)
    }

    /// Listens on an address with one transport. Returns the port.
    async fn listen_with(
        &mut self,
        transport: TransportKind,
        addr: SocketAddr,
    ) -> Result<u16, NetError> {
        let listener = bind(&mut self.swarm, addr, transport)?;
        timeout(LISTEN_TIMEOUT, self.port_of(listener)).await.map_err(|_| NetError::Bind {
            addr,
            source: std::io::Error::new(
                std::io::ErrorKind::TimedOut,
                "the listener got no address",
            ),
        })
    }

    /// Waits until the swarm reports the port of a listener. Handles other events meanwhile.
    async fn port_of(&mut self, listener: ListenerId) -> u16 {
        loop {
            let event = self.swarm.select_next_some().await;
            let found = match &event {
                SwarmEvent::NewListenAddr { listener_id, address } if *listener_id == listener => {
                    socket_addr(address)
                }
                _ => None,
            };
            self.on_swarm_event(event);
            if let Some((addr, _)) = found {
                return addr.port();
            }
        }
    }
}

fn bind(
    swarm: &mut Swarm<Behaviour>,
    addr: SocketAddr,
    transport: TransportKind,
) -> Result<ListenerId, NetError> {
    // libp2p sets `SO_REUSEPORT`, so two nodes could share a port and each get half of the
    // connections. A plain bind first checks that the port is free.
    if addr.port() != 0 && transport == TransportKind::Tcp {
        drop(TcpListener::bind(addr).map_err(|source| bind_error(addr, source))?);
    }
    swarm.listen_on(multiaddr(addr, transport)).map_err(|error| match error {
        // The transport wraps all its errors in a `HandshakeError`, also those of listening.
        TransportError::Other(error) => match handshake_error(&error) {
            Some(HandshakeError::Connect(error)) => bind_error(addr, error.kind().into()),
            _ => bind_error(addr, error),
        },
        error @ TransportError::MultiaddrNotSupported(_) => {
            bind_error(addr, std::io::Error::other(error.to_string()))
        }
    })
}

fn bind_error(addr: SocketAddr, source: std::io::Error) -> NetError {
    match source.kind() {
        std::io::ErrorKind::AddrInUse => NetError::AddressInUse { addr },
        _ => NetError::Bind { addr, source },
    }
}
