//! Flags for the settings of a volume. They share their parser with the parameters of a StorageClass.

use basalt_plan::settings::{FLAGS, set};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Value, json};

/// Merge patches of a Volume's `spec`, one for each flag that was given.
#[derive(Debug)]
pub(super) struct SettingFlags(pub(super) Vec<Value>);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.iter().map(|&(name, flag, value_name, words, help)| {
            let parse = move |text: &str| {
                let mut patch = json!({});
                set(&mut patch, name, text).map(|_| patch)
            };
            let argument = Arg::new(name).long(flag).value_name(value_name).help(help);
            if words.is_empty() {
                return argument.value_parser(parse);
            }
            let words = PossibleValuesParser::new(words.iter().copied());
            argument.value_parser(words.try_map(move |word: String| parse(&word)))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(FLAGS.iter().filter_map(|(name, ..)| matches.get_one::<Value>(name).cloned()).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}
