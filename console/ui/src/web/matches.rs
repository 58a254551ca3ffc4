//! Volumes that the form of a schedule matches, by the operator's own rule.

use basalt_crds::Volume;
use basalt_crds::pages;
use basalt_crds::schedule::Selector;
use basalt_plan::schedule::{Observed, claims};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt as _;
use kube::api::Api;
use maud::{Markup, html};

use super::Clients;
use super::actions::{ActionError, in_time, labels};
use super::query::Query;
use super::widgets::PAGE_ROWS;
use crate::kubernetes::api_words;
use crate::monitor::State;
use crate::words::counted;

/// Returns the selector that the schedule has once the form is saved; `None` for any other form.
pub(super) fn selector(state: &State, query: &Query, form: &Query) -> Option<Result<Selector, ActionError>> {
    let mut selector = match query.get("do") {
        "create-schedule" => Selector::default(),
        "edit-schedule" => state.objects.schedules.get(query.get("on")).next()?.selector()?,
        _ => return None,
    };
    Some(labels(form).map(|labels| {
        if form.is_edited("labels") {
            selector.match_labels = labels;
        }
        if form.is_edited("namespaces") {
            selector.namespaces = form.list("namespaces").map(str::to_owned).collect();
        }
        selector
    }))
}

/// Returns the list of the matching volumes, or the reason why they are not known.
pub(super) async fn list(clients: &Clients, selector: Result<Selector, ActionError>) -> Markup {
    match in_time(async { titles(clients.kube()?, &selector?).await }).await {
        Ok(titles) if titles.is_empty() => html! { p.banner.warn { "It matches no volume now." } },
        Ok(titles) => html! {
            span.label { "It matches " (counted(titles.len(), "volume")) " now" }
            ul.chosen {
                @for title in titles.iter().take(PAGE_ROWS) { li.tag { (title) } }
                @if titles.len() > PAGE_ROWS { li.tag { "and " (titles.len() - PAGE_ROWS) " more" } }
            }
        },
        Err(error) => {
            let cause = match &error {
                ActionError::Kubernetes(error) => api_words(error),
                ActionError::Timeout => "Kubernetes has not answered in time.".to_owned(),
                other => other.to_string(),
            };
            html! { p.note { "The matching volumes are not known: " (cause) } }
        }
    }
}

/// Returns the claim of each matching volume, or else its name. The monitor keeps no labels, so this lists
/// the objects.
async fn titles(kube: &kube::Client, selector: &Selector) -> Result<Vec<String>, ActionError> {
    let persistent = pages::all(Api::<PersistentVolume>::all(kube.clone())).await?;
    let bound = pages::all(Api::<PersistentVolumeClaim>::all(kube.clone())).await?;
    let volumes = pages::all(Api::<Volume>::all(kube.clone())).await?;
    let volumes = volumes.into_iter().map(|volume| (volume.name_any(), volume.into())).collect();
    let observed = Observed { volumes, claims: claims(&persistent, &bound), ..Observed::default() };
    let title = |name: String| match observed.claims.get(&name) {
        Some(claim) => format!("{}/{}", claim.namespace, claim.name),
        None => name,
    };
    let mut titles = Vec::from_iter(basalt_plan::group::selected(selector, &observed).into_iter().map(title));
    titles.sort_unstable();
    Ok(titles)
}
