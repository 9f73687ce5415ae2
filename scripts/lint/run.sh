#!/usr/bin/env bash
# Lints the shell, JavaScript and Python files that exempt.txt does not list, and checks the types
# of Python outside of tests. Installs a linter only if there is a file for it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

exempt=scripts/lint/exempt.txt
# Lower this number with each line that leaves the list. It never rises.
exempt_count=29
cache=${XDG_CACHE_HOME:-$HOME/.cache}/metastore/lint
ruff_version=0.17.8
mypy_version=2.5.0
oxlint_version=1.101.0

failed=0
fail() {
    echo "lint: $*" >&2
    failed=1
}

check_exempt() {
    local file count=0
    while IFS= read -r file || [ -n "$file" ]; do
        count=$((count + 1))
        [ -f "$file" ] || fail "there is no file '$file': remove it from $exempt"
    done <"$exempt"
    if [ "$count" -gt "$exempt_count" ]; then
        fail "$exempt may only shrink: remove the new line, and mend that file"
    elif [ "$count" -lt "$exempt_count" ]; then
        fail "$exempt has shrunk: set exempt_count to $count in scripts/lint/run.sh"
    fi
}

# Prints the path of each source file, with a NUL after it. An archive has no git to ask.
sources() {
    if [ -e .git ]; then
        git ls-files -z --cached --others --exclude-standard
    else
        find . \( -name target -o -path ./data \) -prune -o -type f -print0
    fi
}

# Prints the language of a file, which its extension or else its shebang names.
language() {
    local line='' interpreter='^#! ?/(.*[/ ])?'
    case $1 in
        *.sh | *.bash) echo shell ;;
        *.js | *.mjs | *.cjs) echo javascript ;;
        *.py | *.pyi) echo python ;;
        *)
            IFS= read -r -n 200 line <"$1" || true
            if [[ $line =~ ${interpreter}(ba|da|k)?sh([[:space:]]|$) ]]; then
                echo shell
            elif [[ $line =~ ${interpreter}node(js)?([[:space:]]|$) ]]; then
                echo javascript
            elif [[ $line =~ ${interpreter}python[0-9.]*([[:space:]]|$) ]]; then
                echo python
            fi
            ;;
    esac
}

lint_shell() {
    command -v shellcheck >/dev/null || scripts/deps.sh shellcheck
    shellcheck --external-sources "$@" || fail "shellcheck has findings"
}

lint_javascript() {
    local file tools=$cache/oxlint-$oxlint_version
    if [ ! -e "$tools/installed" ]; then
        scripts/deps.sh npm
        npm install --loglevel error --no-audit --no-fund --prefix "$tools" "oxlint@$oxlint_version"
        touch "$tools/installed"
    fi
    # oxlint passes over files with other extensions, so it gets copies that have one.
    for file in "$@"; do
        mkdir -p "$work/javascript/$(dirname "$file")"
        case $file in
            *.js | *.mjs | *.cjs) cp "$file" "$work/javascript/$file" ;;
            *) cp "$file" "$work/javascript/$file.js" ;;
        esac
    done
    cp scripts/lint/oxlintrc.json "$work/javascript/.oxlintrc.json"
    (cd "$work/javascript" && "$tools/node_modules/.bin/oxlint" --deny-warnings --no-ignore) ||
        fail "oxlint has findings"
}

lint_python() {
    local file tools=$cache/ruff-$ruff_version-mypy-$mypy_version
    if [ ! -e "$tools/installed" ]; then
        scripts/deps.sh venv
        python3 -m venv --clear "$tools"
        "$tools/bin/pip" install --quiet --disable-pip-version-check \
            "ruff==$ruff_version" "mypy==$mypy_version"
        touch "$tools/installed"
    fi
    "$tools/bin/ruff" check --quiet --no-cache --target-version py315 "$@" || fail "ruff has findings"
    # mypy gets one file at a time, because it refuses two modules of the same name.
    for file in "$@"; do
        case $file in */tests/*) continue ;; esac
        "$tools/bin/mypy" --strict --ignore-missing-imports --follow-imports silent \
            --no-error-summary --cache-dir "$work/mypy" "$file" || fail "mypy has findings in $file"
    done
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

check_exempt
# Goes through a file, so that a failure of git ends the script instead of leaving nothing to check.
sources >"$work/sources"
listed=$'\n'$(cat "$exempt")$'\n'
shell=()
javascript=()
python=()
while IFS= read -r -d '' file; do
    file=${file#./}
    if [[ ! -f $file || $listed == *$'\n'"$file"$'\n'* ]]; then continue; fi
    case $(language "$file") in
        shell) shell+=("./$file") ;;
        javascript) javascript+=("./$file") ;;
        python) python+=("./$file") ;;
    esac
done <"$work/sources"

[ ${#shell[@]} -eq 0 ] || lint_shell "${shell[@]}"
[ ${#javascript[@]} -eq 0 ] || lint_javascript "${javascript[@]}"
[ ${#python[@]} -eq 0 ] || lint_python "${python[@]}"
echo "lint: checked ${#shell[@]} shell, ${#javascript[@]} JavaScript and ${#python[@]} Python files"
exit "$failed"
