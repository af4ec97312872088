//! What a refresh or a retraction must reach besides the answer that a lookup finds.

use serde::Serialize;

use super::{Asked, Hit};
use crate::client::warn_user;
use crate::error::EvalError;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::reply::Reply;
use crate::request::Class;
use crate::tools::nested::DefinitionsByName;
use crate::tools::question::{MAX_CHAIN_LEN, Question};
use crate::tools::variants::outer;
use crate::tools::{Forget, Tool};

/// Bounds the combinations of inner tools for which answers are looked for.
const MAX_CHOICES: usize = 256;

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Retracts an answer that a lookup has just found. Returns whether anything was retracted.
    pub(in crate::tools) async fn forget_hit(&self, hit: &Hit) -> Result<bool, EvalError> {
        self.host.until_recorded(&hit.answer).await?;
        Ok(!self.host.forget(Forget::Answer(hit.question.id)).await?.is_empty())
    }

    /// A failure is only a warning, since the caller must get a reply that may have cost money.
    pub(super) async fn finish_refresh(
        &self,
        asked: &Asked,
        reply: &Reply,
        recorded: Option<&Question>,
    ) {
        if let Err(error) = self.forget_replaced(asked, reply, recorded).await {
            let tool = asked.first.request.kind();
            warn_user(&format!("an older answer of `{tool}` may outlive its refresh: {error}"));
        }
    }

    /// Retracts what a lookup would still find in place of the `reply` of a refresh. `recorded` is
    /// the reply's question, if it has been recorded.
    async fn forget_replaced(
        &self,
        asked: &Asked,
        reply: &Reply,
        recorded: Option<&Question>,
    ) -> Result<(), EvalError> {
        if recorded.is_none() && !reply.status.is_ok() {
            return Ok(());
        }
        // Another observation that is found after a recorded one is a later one.
        let may_be_hidden = recorded.is_none_or(|it| it.request.class != Class::Observed);
        for _ in 0..MAX_CHAIN_LEN {
            let (question, found) = self.find(asked).await?;
            match found {
                Ok(hit) if may_be_hidden && hit.answer.reply.answer() != reply.answer() => {
                    if recorded.is_none() {
                        self.forget_hit(&hit).await?;
                    } else {
                        // Only this one, since the question also has the new answer.
                        self.host.until_recorded(&hit.answer).await?;
                        self.host.retract(hit.question.id, hit.answer.reply.answer()).await?;
                    }
                }
                _ => return self.forget_shared(asked, &question).await.map(drop),
            }
        }
        Ok(())
    }

    /// While several tools have the name of an inner one, this copy has answers of its own. This
    /// retracts those that are used with any single one of these tools. `question` ends the chain.
    pub(in crate::tools) async fn forget_shared(
        &self,
        asked: &Asked,
        question: &Question,
    ) -> Result<bool, EvalError> {
        if self.choices(Fingerprints::new(), &question.tools)?.len() < 2 {
            return Ok(false);
        }
        let (mut open, mut has_retracted) = (vec![asked.first.clone()], false);
        for _ in 0..MAX_CHAIN_LEN + MAX_CHOICES {
            let Some(question) = open.pop() else { break };
            let answer = match self.host.lookup(question.request.clone()).await {
                Err(EvalError::NotHeld { .. }) => continue,
                answer => answer?,
            };
            let Some(list) = Dependency::decode_list(&answer.reply) else {
                has_retracted |= self.forget_hit(&Hit { question, answer }).await?;
                continue;
            };
            let (fingerprints, tools) = self.state_after(&question, list).await?;
            for choice in self.choices(fingerprints, &tools)? {
                open.push(question.extended(choice)?);
            }
        }
        Ok(has_retracted)
    }

    /// The fingerprints of each process that has only one of the tools of each name.
    fn choices(
        &self,
        fingerprints: Fingerprints,
        tools: &DefinitionsByName,
    ) -> Result<Vec<Fingerprints>, EvalError> {
        let outer = outer(&self.host, &self.workspace, &self.catalog, self.checked_identity()?)?;
        let mut choices = vec![fingerprints];
        for (name, definitions) in tools.iter().filter(|(_, it)| it.is_ambiguous(&outer)) {
            let singles = definitions.single_fingerprints(&outer);
            let with_each = |choice: Fingerprints| {
                singles.iter().map(move |single| {
                    let mut choice = choice.clone();
                    choice.insert(Dependency::on_tool(name), *single);
                    choice
                })
            };
            choices = choices.into_iter().flat_map(with_each).take(MAX_CHOICES).collect();
        }
        Ok(choices)
    }
}
