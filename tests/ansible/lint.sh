#!/bin/bash
# Runs ruff, mypy and ansible-lint from the PATH, each also after another has failed.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
cache=${BASALT_CACHE:-$HOME/.cache/basalt}/python-lint
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# The tools find a collection only under its name, and ansible-lint writes into the folder that it checks.
collection=$work/ansible_collections/basalt/storage
mkdir -p "${collection%/*}"
cp -r deploy/ansible "$collection"

failed=()
ruff check --no-cache --quiet deploy/ansible tests/ansible libs/backup || failed+=("ruff check")
ruff format --no-cache --quiet --check deploy/ansible tests/ansible libs/backup || failed+=("ruff format")
MYPYPATH=$work mypy --cache-dir "$cache/collection" --package ansible_collections.basalt.storage.plugins ||
    failed+=("mypy on the collection")
MYPYPATH=tests/ansible mypy --cache-dir "$cache/rig" tests/ansible/conftest.py || failed+=("mypy on the test rig")
mypy --cache-dir "$cache/backup" libs/backup/restore_image.py || failed+=("mypy on the restore script")
(cd "$collection" && LC_ALL=C.UTF-8 ANSIBLE_HOME=$work/home ANSIBLE_COLLECTIONS_PATH=$work \
    ansible-lint --strict --nocolor </dev/null 2>&1 | cat) || failed+=(ansible-lint)

for linter in "${failed[@]}"; do
    echo "$linter found faults"
done
[ ${#failed[@]} = 0 ]
