//! An invitation to a *fleet*, a group of nodes that share results. This file has its format, one
//! line of text, and the joining node's side of redeeming it.
//!
//! ```text
//! 10.0.0.5:7117,[fd00::5]:7117/INVITER/FOUNDER/SECRET/TOKEN
//! ```
//!
//! The last four fields are hexadecimal digits: the ids of the node that made the invitation and of
//! the one that founded the fleet, the secret that the fleet's nodes must know to connect to each
//! other, and a random token that identifies the invitation. The addresses, where the inviter
//! listens, may be corrected by hand. Whoever has the line can use it, but only at the inviter,
//! which counts the uses.

mod pasted;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::id::{Digest, NodeId, Token};
use crate::identity::{Ed25519, Identity, Signer};
use crate::membership::{Grant, LabelGrant, Members, labelled_token};
use crate::message::{Extension, Frame, LabelMessage, Membership, Message};
use crate::net::{FleetSecret, HostAddr, Net, NetConfig, NetEvent, PeerAddr, TransportKind};
use crate::node::FleetError;
use crate::wire;

/// How long the node that made an invitation may take to respond.
const REDEEM_TIMEOUT: Duration = Duration::from_secs(10);
/// Events of the network that may wait to be handled.
const NET_EVENT_CAPACITY: usize = 64;

/// An invitation to a fleet. `Display` and `FromStr` convert it to and from one line of text.
/// `FromStr` also finds a line that is quoted, broken, or surrounded by other text.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// Where the inviter listens.
    pub(crate) addresses: Vec<HostAddr>,
    /// The node that made the invitation.
    pub(crate) inviter: NodeId,
    /// The node that founded the fleet.
    pub(crate) founder: NodeId,
    /// The fleet secret.
    pub(crate) secret: [u8; 32],
    /// Identifies the invitation at the inviter.
    pub(crate) token: Token,
}

/// What the inviter tells its guest about the fleet. All of it is verified.
pub(crate) struct Welcome {
    pub(crate) grants: Vec<Grant>,
    pub(crate) labels: Vec<LabelGrant>,
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation(by {})", self.inviter.short())
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, address) in self.addresses.iter().enumerate() {
            write!(f, "{}{address}", if number == 0 { "" } else { "," })?;
        }
        // `Digest` is used only for its hexadecimal format.
        let secret = Digest::from_bytes(self.secret);
        write!(f, "/{}/{}/{secret}/{}", self.inviter, self.founder, self.token)
    }
}

impl FromStr for Invitation {
    type Err = FleetError;

    fn from_str(text: &str) -> Result<Self, FleetError> {
        Self::parse_line(text)
            .or_else(|error| Self::parse_line(&pasted::find_line(text).ok_or(error)?))
    }
}

impl Invitation {
    fn parse_line(text: &str) -> Result<Self, FleetError> {
        let wrong = |why: &str| FleetError::NoInvitation(why.to_owned());
        let parts: Vec<_> = text.trim().split('/').collect();
        let [addresses, inviter, founder, secret, token] = parts[..] else {
            return Err(wrong(if text.trim().is_empty() {
                "the line is empty"
            } else {
                "it does not have five fields separated by `/`"
            }));
        };
        let address = |text: &str| {
            text.parse().map_err(|_| wrong(&format!("`{text}` is not an address with a port")))
        };
        let damaged = |_| wrong("a field of it is cut off or changed");
        let secret: Digest = secret.parse().map_err(damaged)?;
        Ok(Self {
            addresses: addresses.split(',').map(address).collect::<Result<_, _>>()?,
            inviter: inviter.parse().map_err(damaged)?,
            founder: founder.parse().map_err(damaged)?,
            secret: *secret.as_bytes(),
            token: token.parse().map_err(damaged)?,
        })
    }

    /// Presents the invitation to the inviter over a temporary instance of the network layer.
    /// Returns the grants (the signed statements that define the fleet's membership, now including
    /// this node) and the inviter's address. Starting and stopping that instance blocks for some
    /// milliseconds.
    pub(crate) async fn redeem(
        &self,
        identity: &Identity,
    ) -> Result<(Welcome, PeerAddr), FleetError> {
        let (sender, events) = mpsc::channel(NET_EVENT_CAPACITY);
        // Leave out the node id, so that all addresses are dialed in parallel. With an id, the
        // transport would try them one by one.
        let peer = |addr: &HostAddr| PeerAddr { addr: addr.clone(), node: None };
        let config = NetConfig {
            identity: identity.clone(),
            secret: FleetSecret::from_bytes(self.secret),
            listen: Vec::new(),
            peers: self.addresses.iter().map(peer).collect(),
            known_peers: None,
            mdns: false,
            transport: TransportKind::Tcp,
        };
        let net =
            Net::start(config, sender).map_err(|error| FleetError::Network(error.to_string()))?;
        let outcome =
            timeout(REDEEM_TIMEOUT, self.present_token(&net, events, identity.node())).await;
        outcome.unwrap_or_else(|_| Err(FleetError::Unreachable("no answer in time".to_owned())))
    }

    /// Connects, sends the token, and waits for the response.
    async fn present_token(
        &self,
        net: &Net,
        mut events: mpsc::Receiver<NetEvent>,
        me: NodeId,
    ) -> Result<(Welcome, PeerAddr), FleetError> {
        let (mut inviter_address, mut failed_addresses) = (None, BTreeSet::new());
        let mut labels = Vec::new();
        while let Some(event) = events.recv().await {
            match event {
                NetEvent::Up { peer, addr, .. } if peer == self.inviter => {
                    inviter_address = Some(addr);
                    let token = labelled_token::presented(self.token);
                    let join = Message::Membership(Membership::Join(token));
                    let frame = wire::encode(&join)
                        .map_err(|error| FleetError::Network(error.to_string()))?;
                    // If the connection breaks, the token is sent again over the next one.
                    let _ = net.send(peer, frame);
                }
                NetEvent::Up { addr, .. } => {
                    failed_addresses.insert(addr.into());
                    if failed_addresses.len() >= self.addresses.len() && inviter_address.is_none() {
                        let why = format!("another node listens at {addr}");
                        return Err(FleetError::Unreachable(why));
                    }
                }
                NetEvent::Frame { from, bytes } if from == self.inviter => {
                    // They come before the grants.
                    if let Ok(Frame::Extension(Extension::Labels(LabelMessage::Grants(all)))) =
                        wire::decode_extended(&bytes)
                    {
                        labels = all;
                    }
                    match (wire::decode(&bytes), inviter_address) {
                        (Ok(Message::Membership(Membership::Refused(why))), _) => {
                            return Err(why.into());
                        }
                        (Ok(Message::Membership(Membership::Grants(grants))), Some(addr)) => {
                            let inviter = PeerAddr { addr: addr.into(), node: Some(self.inviter) };
                            return Ok((self.verify(me, grants, labels)?, inviter));
                        }
                        _ => {}
                    }
                }
                NetEvent::DialFailed { addr, reason } => {
                    let why = format!("{addr}: {reason}");
                    failed_addresses.insert(addr);
                    if failed_addresses.len() >= self.addresses.len() && inviter_address.is_none() {
                        return Err(FleetError::Unreachable(why));
                    }
                }
                _ => {}
            }
        }
        Err(FleetError::Unreachable("the network ended".to_owned()))
    }

    /// Checks that signed grants lead from the founder to this node, and that it has a label if
    /// the invitation has one. A forgery leaves none of them.
    fn verify(
        &self,
        me: NodeId,
        grants: Vec<Grant>,
        labels: Vec<LabelGrant>,
    ) -> Result<Welcome, FleetError> {
        let lacks = |what| FleetError::Unreachable(format!("it does not give this node a {what}"));
        let mut members = Members::new(self.founder);
        let grants = members.check(grants, &Ed25519).unwrap_or_default();
        members.merge(me, grants.iter().copied());
        if members.access(me).is_none() {
            return Err(lacks("role"));
        }
        let labels = members.check_labels(labels, &Ed25519).unwrap_or_default();
        if labelled_token::is_marked(self.token) && !labels.iter().any(|it| it.node == me) {
            return Err(lacks("label"));
        }
        Ok(Welcome { grants, labels })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_one_line_and_wrong_ones_say_why() {
        let invitation = Invitation {
            addresses: vec!["10.0.0.5:7117".parse().unwrap(), "[fd00::5]:7117".parse().unwrap()],
            inviter: NodeId::from_bytes([1; 32]),
            founder: NodeId::from_bytes([2; 32]),
            secret: [3; 32],
            token: Token::from_bytes([4; 16]),
        };
        let line = invitation.to_string();
        assert!(line.starts_with("10.0.0.5:7117,[fd00::5]:7117/0101") && line.len() < 300);
        assert_eq!(format!(" {line}\r\n").parse::<Invitation>().unwrap(), invitation);
        let named: Invitation = line.replace("10.0.0.5", "build-1.example").parse().unwrap();
        assert_eq!(named.addresses[0].to_string(), "build-1.example:7117");
        assert!(!format!("{invitation:?}").contains("0303"));
        for (wrong, why) in [
            (String::new(), "empty"),
            ("evalmesh invite".to_owned(), "five fields"),
            (line[..200].to_owned(), "five fields"),
            (line[..line.len() - 1].to_owned(), "cut off"),
            (line.replace("10.0.0.5:7117", "10.0.0.5"), "`10.0.0.5` is not an address"),
            (line.replace("10.0.0.5:7117,[fd00::5]:7117", ""), "`` is not an address"),
        ] {
            let error = wrong.parse::<Invitation>().unwrap_err().to_string();
            assert!(error.contains(why), "{wrong}: {error}");
        }
    }

    #[test]
    fn an_invitation_has_golden_text() {
        let invitation = Invitation {
            addresses: ["10.0.0.5:1", "[fd00::5]:2", "host:3"].map(|it| it.parse().unwrap()).into(),
            inviter: NodeId::from_bytes([1; 32]),
            founder: NodeId::from_bytes([2; 32]),
            secret: [3; 32],
            token: Token::from_bytes([4; 16]),
        };
        wire::golden::check(&["invitation.txt"], [invitation.to_string()]);
        assert_eq!(invitation.to_string().parse(), Ok(invitation));
    }
}
