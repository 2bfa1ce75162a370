# shellcheck shell=bash
# Turns the lists in this folder into nextest filter expressions. Source it from the root of the checkout.
#
# A line has the name of a test, in which * matches anything. For a test outside the lab, nextest's ID of its binary follows.
# A test belongs to the lowest tier that lists it. If none does, lab tests and ignored simulations belong to `all`, and
# other tests to `default`.

LAB_BINARY=onemac-test-env::lab

# tier_entries TIER: prints the binary and the pattern of each entry.
tier_entries() {
    awk -v lab="$LAB_BINARY" 'NF && !/^#/ { print (NF > 1 ? $2 : lab), $1 }' "test-env/lib/tiers/$1.txt"
}

# listed_in TIER
listed_in() {
    echo "(none()$(tier_entries "$1" | awk '{ printf " | (binary_id(=%s) & test(#%s))", $1, $2 }'))"
}

# tier_filter TIER: prints the expression for the tests of this tier and of the lower ones.
tier_filter() {
    case $1 in
    default) echo "$(listed_in default) | not (binary_id(=$LAB_BINARY) | $(listed_in all) | $(listed_in heavy))" ;;
    all) echo "$(listed_in default) | $(listed_in all) | not $(listed_in heavy)" ;;
    heavy) echo 'all()' ;;
    esac
}

# list_tests [ARGUMENT OF NEXTEST...]: prints the binary and the name of each test. BUILT_TESTS has nextest's options for the build.
list_tests() {
    cargo nextest list "${BUILT_TESTS[@]}" --run-ignored all --message-format human --color never "$@" |
        awk '/^[^ ]/ { binary = substr($1, 1, length($1) - 1) } /^ / && NF == 1 { print binary, $1 }'
}

# Fails if an entry matches no test, so that a renamed test cannot leave its tier unnoticed, or if a filter would miss a test.
check_tiers() {
    local tests tier entry status=0
    tests=$(list_tests -E 'all()') || return
    for tier in default all heavy not-on-uml only-on-uml; do
        while read -r entry; do
            grep -qx -e "${entry//\*/.*}" <<<"$tests" && continue
            echo "test-env/lib/tiers/$tier.txt: no test matches '${entry#* }'. Correct or remove that line." >&2
            status=1
        done < <(tier_entries "$tier")
    done
    if list_tests -E "$(listed_in only-on-uml) & $(listed_in not-on-uml)" | grep ''; then
        echo "These tests are in only-on-uml.txt and in not-on-uml.txt, so they would never run." >&2
        status=1
    fi
    test-env/lib/tiers/targets.py --check <<<"$tests" || status=1
    return "$status"
}
