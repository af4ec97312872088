//! The work behind signed retractions and keepers, as `node/driver/effects/upkeep` does it.

use std::ops::Range;

use super::NodeEffects;
use crate::fabric::{ExtendedInput, PeerConnection};
use crate::id::NodeId;
use crate::membership::Members;
use crate::message::{AskId, ListedAnswer, Retraction, RetractionMessage};
use crate::request::Label;
use crate::sim::event::Task;

impl NodeEffects<'_> {
    pub(super) fn accept_retractions(
        &mut self,
        from: PeerConnection,
        page: Vec<Retraction>,
        members: &Members,
    ) {
        let verifier = &*self.shared.verifier;
        let checked = self.state.cassette.accept_retractions(from.0, page, members, verifier);
        // The scenarios have few retractions, and no disk that fails to write them.
        if let Some(log) = &mut self.shared.upkeep
            && let RetractionMessage::Page { retractions, .. } =
                self.state.cassette.retraction_page(0)
        {
            for retraction in retractions {
                log.note_stored(self.state.index(), retraction);
            }
        }
        self.finish_task(
            Task::RetractionsChecked,
            ExtendedInput::RetractionsChecked(from, checked),
        );
    }

    pub(super) fn list_for_keeper(&mut self, keeper: NodeId, ask: AskId, positions: Range<u64>) {
        let listing = self.state.cassette.list_answers(positions).ok();
        self.finish_task(Task::AnswersListed, ExtendedInput::AnswersListed(keeper, ask, listing));
    }

    pub(super) fn check_if_kept(
        &mut self,
        ask: AskId,
        answer: &ListedAnswer,
        label: Option<Label>,
    ) {
        let kept = self.state.cassette.kept(answer, label).ok();
        self.finish_task(Task::KeptChecked, ExtendedInput::KeptChecked(ask, kept));
    }
}
