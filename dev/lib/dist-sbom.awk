# Lines `library NAME VERSION MAKER:NAME` and those of `cargo tree`, `DEPTH NAME vVERSION … |LICENCE`, become CycloneDX.

function crate(name, version) { return "pkg:cargo/" name "@" version }

function component(kind, ref, name, version, more) {
    return sprintf("{\"type\": \"%s\", \"bom-ref\": \"%s\", \"purl\": \"%s\", \"name\": \"%s\", \"version\": \"%s\"%s}",
        kind, ref, ref, name, version, more)
}

# The fields of a component that our build changes.
function patched(notes) { return ", \"pedigree\": {\"patches\": [{\"type\": \"unofficial\"}], \"notes\": \"" notes "\"}" }

function add(text) { components = components (components ? ",\n    " : "") text }

$1 == "library" {
    ref = "pkg:generic/" $2 "@" $3
    more = $4 ? ", \"cpe\": \"cpe:2.3:a:" $4 ":" $3 ":*:*:*:*:*:*:*\"" : ""
    if ($2 == "librdkafka") more = more patched("Patched at build time to merge Produce requests. See librdkafka-patch/README.md in pgoutbox's source.")
    add(component("library", ref, $2, $3, more))
    uses[crate("pgoutbox", version)] = uses[crate("pgoutbox", version)] ", \"" ref "\""
    next
}

{
    depth = $1 + 0
    ref = crate($2, substr($3, 2))
    above[depth] = ref
    if (depth && !((above[depth - 1], ref) in known)) {
        known[above[depth - 1], ref] = 1
        uses[above[depth - 1]] = uses[above[depth - 1]] ", \"" ref "\""
    }
    if (ref in seen) next
    seen[ref] = 1
    order[++count] = ref
    licence = $0
    sub(/.*\|/, "", licence)
    sub(/ \(\*\)$/, "", licence)
    gsub(/\//, " OR ", licence)
    text = component(depth ? "library" : "application", ref, $2, substr($3, 2), ", \"licenses\": [{\"expression\": \"" licence "\"}]")
    if (depth) add(text); else program = text
}

END {
    print "{"
    print "  \"$schema\": \"http://cyclonedx.org/schema/bom-1.5.schema.json\","
    print "  \"bomFormat\": \"CycloneDX\", \"specVersion\": \"1.5\", \"version\": 1,"
    print "  \"metadata\": {\"timestamp\": \"" time "\", \"component\": " program "},"
    print "  \"components\": [\n    " components "\n  ],"
    print "  \"dependencies\": ["
    for (i = 1; i <= count; i++)
        printf "    {\"ref\": \"%s\", \"dependsOn\": [%s]}%s\n", order[i], substr(uses[order[i]], 3), i < count ? "," : ""
    print "  ]\n}"
}
