//! Configurations of targets, and the JSON of jobs.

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
fn urls_are_normalised_or_refused() {
    for (text, expected) in [
        ("s3://bucket/", Ok("s3://bucket")),
        ("s3://bucket/a/b/", Ok("s3://bucket/a/b")),
        ("file:///mnt/backups/", Ok("file:///mnt/backups")),
        ("file://mnt/backups", Err(ConfigError::Url)),
        ("s3://bucket@us-east-1/", Err(ConfigError::Bucket)),
        ("s3://bucket//a", Err(ConfigError::Path)),
        ("file:///mnt/../other", Err(ConfigError::Path)),
    ] {
        assert_eq!(text.parse::<StoreUrl>().map(String::from), expected.map(String::from), "{text}");
    }
}

#[test]
fn credentials_are_trimmed_checked_and_never_shown() {
    let with = |value: &str| {
        let entry = |name: &str| name.starts_with("AWS").then(|| value.as_bytes().to_vec());
        StoreConfig::new("s3://bucket").unwrap().with_secret(entry)
    };
    let config = with("hidden\n").unwrap();
    assert!(!format!("{config:?}").contains("hidden"));
    assert_eq!(config.credentials.unwrap().secret_access_key, "hidden");
    assert_eq!(with(""), Err(ConfigError::MissingS3Key("AWS_ACCESS_KEY_ID")));
    assert_eq!(with("a\nb"), Err(ConfigError::Malformed("AWS_ACCESS_KEY_ID")));
}

#[test]
fn a_job_keeps_its_form_on_the_wire() {
    let store = config("s3://bucket/a", proxied).unwrap();
    let call = Call::from(Job::new("a".to_owned(), store.clone(), Task::Probe));
    let text = serde_json::to_string(&call).unwrap();
    let start = r#"{"Job":{"name":"a","store":{"url":"s3://bucket/a","endpoint":null,"#;
    assert!(text.starts_with(start) && text.ends_with(r#"},"task":"Probe"}}"#), "{text}");
    for text in [text.replacen("Job", "ExtendedJob", 1), text] {
        assert!(matches!(serde_json::from_str(&text), Ok(Call::Job(job)) if job.store == store));
    }
}
