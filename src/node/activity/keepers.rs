//! How far the connected keepers have copied this node's answers.

use serde::{Deserialize, Serialize};

use crate::error::EvalError;
use crate::fabric::{ExtendedInput, Liveness};
use crate::message::KeepingProgress;
use crate::node::Node;
use crate::node::driver::Driver;
use crate::request::Accept;

/// The state of a hand-over of the answers before position `length` of this node's log.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HandOver {
    pub(crate) length: u64,
    pub(crate) is_short_lived: bool,
    /// Empty for a reader, whose answers nobody takes.
    pub(crate) keepers: Vec<KeeperStatus>,
    #[serde(default)]
    pub(crate) statements: Spread,
}

/// How far the node's retractions, refutations and failures have got.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Spread {
    /// Some member has all.
    #[default]
    Heard,
    UnderWay,
    /// No member responds.
    Stuck,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeeperStatus {
    pub(crate) name: String,
    pub(crate) state: KeeperState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeeperState {
    /// Its first response is on its way.
    Asked,
    Reported(KeepingProgress),
    Silent,
    /// It takes only answers with its label, which this node lacks.
    OtherLabel,
    /// Its release copies answers, but does not say how far it is.
    TooOld,
}

impl Node {
    /// Asks the keepers to copy this node's log up to `length`, or all of it, and returns what they
    /// have said so far.
    pub(super) async fn hand_over(&self, length: Option<u64>) -> Result<HandOver, EvalError> {
        let length = length.unwrap_or_else(|| self.cassette().ledger().length());
        let me = self.id();
        self.tell_fabric(ExtendedInput::HandOver(length)).await?;
        self.inspect(move |Driver { fabric, clock, .. }| {
            if !fabric.members().is_member(me) {
                return HandOver::default();
            }
            let mut names = fabric.names();
            let status = |keeper| KeeperStatus {
                name: names.remove(&keeper).unwrap_or_else(|| keeper.short()),
                state: match fabric.progress_of(keeper, length) {
                    _ if !fabric.members().is_source(keeper, &Accept::Members, me) => {
                        KeeperState::OtherLabel
                    }
                    _ if fabric.liveness(clock.now(), keeper) == Liveness::Dead => {
                        KeeperState::Silent
                    }
                    Some(progress) => KeeperState::Reported(progress),
                    None if fabric.reports_progress(keeper) => KeeperState::Asked,
                    None => KeeperState::TooOld,
                },
            };
            let is_short_lived = fabric.members().member_until(me).is_some();
            let keepers = fabric.keepers().map(status).collect();
            let statements = if !fabric.has_unheard_retractions() {
                Spread::Heard
            } else if fabric.can_spread_retractions(clock.now()) {
                Spread::UnderWay
            } else {
                Spread::Stuck
            };
            HandOver { length, is_short_lived, keepers, statements }
        })
        .await
    }
}
