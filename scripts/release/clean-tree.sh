#!/bin/sh
# Fails unless the source is a git checkout without changes: a release stands for one commit.
set -eu
cd "$(dirname "$0")/../.."

[ -e .git ] || { echo "release: this is not a git checkout" >&2; exit 1; }
changes=$(git status --porcelain --untracked-files=normal)
if [ -n "$changes" ]; then
    printf 'release: commit or remove these changes first:\n%s\n' "$changes" >&2
    exit 1
fi
