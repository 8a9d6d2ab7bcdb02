//! `ListPipelines`.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::pipelines;
use hodei_proto::v1::{ListPipelinesRequest, ListPipelinesResponse};
use hodei_raft::View;
use hodei_state::{condition::matches, pipeline::Pipeline};
use tonic::Status;

use super::Pipelines;
use crate::{
    api::{
        Call,
        request::{find, paging},
    },
    describe, size,
};

/// Maximum number of pipelines examined for one page.
const MAX_SEARCHED: usize = 10_000;

impl Pipelines {
    /// Lists pipelines, newest first, in pages.
    #[boxed]
    pub async fn list_pipelines(
        &self,
        call: Call,
        request: ListPipelinesRequest,
    ) -> Result<ListPipelinesResponse, Status> {
        let limit = paging::parse_limit(request.limit)?;
        let before = paging::parse_log_position(&request.page_token)?;
        let View { state, position } = call.view(&self.handle, false).await?;

        let ListPipelinesRequest { name, states, labels, owner, team, .. } = &request;
        let owner = (!owner.is_empty()).then(|| find::user(&state, owner, "owner")).transpose()?;
        let has_labels = |pipeline: &Pipeline| {
            let own = pipeline.labels().unwrap_or_default();
            labels.iter().all(|(key, value)| own.get(key) == Some(value))
                && state.may_read(call.viewer(), || Some(pipeline.ownership()))
        };
        let is_wanted = |pipeline: &&Pipeline| {
            (name.is_empty() || matches(&pipeline.name, name))
                && owner.is_none_or(|owner| pipeline.owner.user() == Some(owner))
                && (team.is_empty() || pipeline.team().as_ref() == Some(team))
                && (labels.is_empty() || has_labels(pipeline))
                && (states.is_empty() || states.contains(&pipelines::state(&state, pipeline).into()))
        };

        let mut has_hidden_repeats = false;
        let is_shown = |pipeline: &&Pipeline| {
            let is_hidden = request.hide_repeats && state.is_repeat(pipeline.id.0);
            has_hidden_repeats |= is_hidden;
            !is_hidden
        };

        let describe = |pipeline: &&Pipeline| call.redact(&state, pipelines::pipeline(&state, pipeline));
        let token = |pipeline: &&Pipeline| format!("{}.{}", pipeline.created_index, pipeline.created_offset);
        let mut all = state.pipelines_newest_first(before);
        let mut last_examined = None;
        let searched = all.by_ref().take(MAX_SEARCHED).inspect(|pipeline| last_examined = Some(*pipeline));
        let selected = searched.filter(is_wanted).filter(is_shown);
        let (pipelines, mut next_page_token) = size::page(selected, limit, describe, token);

        // If the scan limit ended the page, continue after the last pipeline examined.
        if let Some(last_examined) = last_examined
            && next_page_token.is_empty()
            && all.next().is_some()
        {
            next_page_token = token(&last_examined);
        }
        Ok(ListPipelinesResponse {
            pipelines,
            position: Some(describe::position(position)),
            next_page_token,
            has_hidden_repeats,
        })
    }
}
