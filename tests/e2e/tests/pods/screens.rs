//! `top` and the web page in an installed cluster, where both reach the daemons through the apiserver.

use anyhow::{Context as _, Result, ensure};
use basalt_e2e::pods::{Pods, TESTS, TestClaim, wait_until};
use serde_json::Value;

pub(crate) fn show_a_claim_and_grow_it(pods: &Pods) -> Result<()> {
    let claim = TestClaim::new("seen");
    let pod = claim.hold(pods, "node-1")?;
    let title = ["tests", &claim.name].join("/");
    let volume = claim.volume(pods)?;
    let id = volume["status"]["volumeId"].as_str().context("the volume has no id")?;
    wait_until("top has rates for the claim", || {
        let printed = pods.basalt(&["top", "--interval=1", "--filter=seen", "--output=json"])?;
        let row = &serde_json::from_str::<Value>(&printed)?["volumes"][0];
        ensure!(row["claim"] == *title && row["iops"].is_number(), "{printed}");
        Ok(())
    })?;
    let page = pods.web_page()?;
    wait_until("the page shows the claim and its pod", || {
        let (_, body) = page.get(&format!("volume?id={id}"))?;
        ensure!(body.contains(&title) && body.contains(&pod), "{body}");
        Ok(())
    })?;
    let (status, body) = page.post(&format!("action?do=grow&on={id}"), "size=192Mi")?;
    ensure!(status == 303, "{body}");
    let object = pods.get(&format!("{TESTS}/persistentvolumeclaims"), &claim.name)?;
    ensure!(object["spec"]["resources"]["requests"]["storage"] == "192Mi", "{object}");
    wait_until("the volume has grown", || {
        let status = &claim.volume(pods)?["status"];
        ensure!(status["size"] == "192Mi", "{status}");
        Ok(())
    })
}
