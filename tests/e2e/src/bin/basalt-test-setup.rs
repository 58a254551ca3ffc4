//! `basalt-test-setup`: installs and builds all that end-to-end tests need from the network, which their
//! namespaces do not reach. With `--vault` it installs Vault instead, which only a long test needs.

use basalt_e2e::guest::Image;
use basalt_e2e::packages;

fn main() -> anyhow::Result<()> {
    let mut say = |text: &str| eprintln!("{text}");
    if std::env::args().any(|word| word == "--vault") {
        packages::VAULT.ensure(&mut say)?;
        return Ok(());
    }
    packages::ensure(&packages::NATIVE.concat(), &mut say)?;
    Image::ensure(&mut say)?;
    Ok(())
}
