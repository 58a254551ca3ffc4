//! `schedules`. Only Kubernetes knows the schedules.

use std::sync::Arc;

use anyhow::{bail, ensure};
use basalt_crds::Schedule;
use basalt_problems::Object;
use basalt_ui::ScheduleView;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DynamicObject, ListParams};
use serde_json::json;

use crate::kubernetes::{KubeError, Kubernetes};
use crate::output::{Format, print_json, print_line, print_table, table};
use crate::settings::Settings;

/// Prints the schedules, their problems, and the failures of their last runs.
pub(crate) async fn list(settings: &Settings, name: Option<String>, format: Format) -> anyhow::Result<()> {
    ensure!(
        settings.uses_kubernetes(),
        "schedules need Kubernetes: name its cluster with KUBECONFIG, --kubeconfig or --context"
    );
    let mut schedules = read(&settings.kubernetes().await?).await?.unwrap_or_else(|| {
        eprintln!("kubectl-basalt: this cluster has no Schedule CRD; upgrade Basalt to use schedules");
        Vec::new()
    });
    let exists = |name: &String| schedules.iter().any(|schedule| schedule.name == *name);
    if let Some(name) = name.filter(|name| !crate::listing::is_verb(name) || exists(name)) {
        schedules.retain(|schedule| schedule.name == name);
        if schedules.is_empty() {
            bail!("there is no schedule {name}; `kubectl basalt schedules` lists them");
        }
    }
    if let Some(targets) = settings.read_optional("backup targets", targets).await {
        schedules.iter_mut().for_each(|schedule| schedule.set_targets(Arc::clone(&targets)));
    }
    let now = Timestamp::now();
    if format == Format::Json {
        let schedules: Vec<_> = schedules.iter().map(|schedule| schedule.to_json(now)).collect();
        return print_json(&json!({ "schedules": schedules }));
    }
    let (mut shown, mut problems) = (table([]), Vec::new());
    shown.set_header(["name", "state"].into_iter().chain(ScheduleView::COLUMNS).map(str::to_uppercase));
    for schedule in &schedules {
        let name = &schedule.name;
        shown.add_row([name.clone(), schedule.state(now).to_owned()].into_iter().chain(schedule.cells(now)));
        problems.extend(schedule.problems(now));
        for [volume, message] in schedule.failures() {
            problems.push(format!("schedule {name}, volume {volume}: {message}"));
        }
    }
    print_table(&shown, "there are no schedules");
    if !problems.is_empty() {
        print_line(&format!("\nproblems:\n  {}", problems.join("\n  ")));
    }
    Ok(())
}

async fn targets(kubernetes: &Kubernetes) -> Result<Option<Arc<[Object]>>, KubeError> {
    let mut all = Vec::new();
    let mut add = |object| all.push(Object::of("BackupTarget", &json!(object)));
    crate::problems::visit(
        kubernetes,
        ("BackupTarget", "backuptargets"),
        crate::problems::Scope::All,
        &mut add,
    )
    .await?;
    Ok(Some(all.into()))
}

/// Returns `None` if the cluster lacks the CRD.
async fn read(kubernetes: &Kubernetes) -> Result<Option<Vec<ScheduleView>>, KubeError> {
    let api = Api::<DynamicObject>::all_with(kubernetes.client.clone(), &ApiResource::erase::<Schedule>(&()));
    let mut schedules = Vec::new();
    let add = |object| schedules.push(ScheduleView::of(&object));
    match kubernetes.visit(&api, "schedules", ListParams::default(), add).await {
        Err(KubeError::NotFound { .. }) => Ok(None),
        listed => listed.map(|()| Some(schedules)),
    }
}
