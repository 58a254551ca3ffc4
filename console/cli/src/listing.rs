//! The words `list` and `ls` in place of a name, as in `snapshot list`.

/// Returns true for a word that asks for all objects. After `--` a word is always a name: the Ansible
/// modules ask in that way whether an object exists.
pub(crate) fn is_verb(name: &str) -> bool {
    matches!(name, "list" | "ls") && std::env::args_os().all(|argument| argument != "--")
}

/// Returns the name of the one object to show, or `None` for all. An object that is called `list` goes before
/// the verb, because scripts ask for it by that name.
pub(crate) async fn name<N: std::str::FromStr, T, E>(
    given: Option<String>,
    get: impl AsyncFnOnce(N) -> Result<Option<T>, E>,
) -> Result<Option<String>, E> {
    let Some(verb) = given.as_deref().filter(|name| is_verb(name)).and_then(|name| name.parse().ok()) else {
        return Ok(given);
    };
    Ok(get(verb).await?.and(given))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn the_verb_lists_all_unless_an_object_has_its_name() {
        for (given, shown) in [("list", None), ("ls", Some("ls")), ("missing", Some("missing"))] {
            let get = async |name: String| Ok::<_, ()>((name == "ls").then_some(()));
            assert_eq!(name(Some(given.to_owned()), get).now_or_never().unwrap().unwrap().as_deref(), shown);
        }
    }
}
