//! Configurations, and calls between releases.

use serde_json::{from_value, json};

use super::*;

fn config(url: &str, change: impl FnOnce(&mut StoreConfig)) -> Result<StoreConfig, ConfigError> {
    let mut config = StoreConfig::new(url)?;
    change(&mut config);
    config.with_secret(|name| (name != "ca.crt").then(|| b"hidden\n".to_vec()))
}

fn proxied(config: &mut StoreConfig) {
    config.proxy = Some(Proxy::new("http://127.0.0.1:1".to_owned()));
}

#[test]
fn each_cloud_has_its_url_and_needs_its_secret() {
    for (url, entry) in [("s3://bucket", "AWS_"), ("gs://bucket/a/b", "GOOGLE_"), ("az://me/box/a", "AZURE_")]
    {
        let whole = config(&format!("{url}/"), proxied).unwrap();
        assert_eq!(whole.url.to_string(), url);
        assert!(!format!("{whole:?}").contains("hidden"));
        assert!(whole.without_renewable().validate().unwrap_err().to_string().starts_with(entry));
    }
}

#[test]
fn wrong_settings_are_refused_with_the_right_form() {
    let web = |it: &mut StoreConfig| it.identity = Some(Identity::new(IdentitySource::WebIdentity));
    let login = Proxy::new("http://me:hidden@127.0.0.1".to_owned());
    for (result, words) in [
        (config("az://box", |_| ()), "az://account/container"),
        (config("az://me.example/box", |_| ()), "az://account/container"),
        (config("gs://bucket/../a", |_| ()), "no empty part"),
        (config("gs://bucket", |it| it.virtual_hosted = true), "only to S3"),
        (config("s3://bucket", |it| it.proxy = Some(login)), "PROXY_PASSWORD"),
        (config("s3://bucket", web), "arn:aws"),
        (config("gs://bucket", web), "provider"),
        (config("az://me/box", web), "a tenant"),
    ] {
        assert!(result.unwrap_err().to_string().contains(words), "{words}");
    }
}

#[test]
fn an_older_daemon_reads_a_job_whole_or_not_at_all() {
    let older =
        |store| from_value::<crate::Call>(json!(Call::from(Job::new(String::new(), store, Task::Probe))));
    let plain = config("s3://bucket/a", |_| ()).unwrap();
    let again: Call = from_value(json!(older(plain.clone()).unwrap())).unwrap();
    assert!(matches!(again, Call::Job(job) if job.store == plain));
    let instance = |it: &mut StoreConfig| it.identity = Some(Identity::new(IdentitySource::Instance));
    for store in
        [config("gs://bucket", |_| ()), config("s3://bucket", proxied), config("s3://bucket", instance)]
    {
        assert!(older(store.unwrap()).is_err());
    }
}
