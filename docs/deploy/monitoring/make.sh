#!/bin/sh
# Writes Grafana's dashboards and Prometheus' alert rules from monitoring.txt.
#
#   docs/deploy/monitoring/make.sh          to where the Helm chart has them
#   docs/deploy/monitoring/make.sh DIR      elsewhere, to compare
set -eu
here=$(cd "$(dirname "$0")" && pwd)
out=${1:-$here/../helm/braid/monitoring}

awk -F '  +' -v out="$out" '
# Text as JSON has it, which is YAML too.
function text(s) {
    if (s ~ /\\/) fail("backslashes are not supported: awk implementations treat them differently")
    gsub(/"/, "\\\"", s)
    return "\"" s "\""
}
function fail(why) {
    print "monitoring.txt:" FNR ": " why > "/dev/stderr"
    failed = 1
    exit 1
}
function fields(n) {
    if (NF != n) fail("a " $1 " has " n - 1 " fields, this one " NF - 1)
}
function of(jobs, expression) {
    gsub(/JOB/, jobs, expression)
    return text(expression)
}
# Alerts belong to every cluster at once, panels to the one that is chosen above them.
function watched(expression) { return of("job=~\".*braid.*\"", expression) }
function drawn(expression) { return of("job=\"$cluster\"", expression) }

function end_panel() {
    if (panel == "") return
    printf "%s\n      ]", lines > dashboard
    if (alerts != "") printf ",\n      \"description\": %s", text("Alerts: " alerts) > dashboard
    printf "\n    }" > dashboard
    panel = alerts = lines = ""
}
function end_dashboard() {
    end_panel()
    if (dashboard != "") {
        print "\n  ]\n}" > dashboard
        close(dashboard)
    }
}
# Three panels side by side, 24 columns in all.
function place(width, height) {
    if (column + width > 24) next_row()
    position = "\"gridPos\": {\"x\": " column ", \"y\": " top ", \"w\": " width ", \"h\": " height "}"
    column += width
    below = top + height
}
function next_row() {
    top = below
    column = 0
}

BEGIN {
    rules = out "/alerts.yaml"
    print "# Written by docs/deploy/monitoring/make.sh.\ngroups:\n- name: braid\n  rules:" > rules
    source = "\"datasource\": {\"type\": \"prometheus\", \"uid\": \"${source}\"}"
}
/^(#|$)/ { next }
$1 == "dashboard" {
    fields(3)
    end_dashboard()
    dashboard = out "/" $2 ".json"
    id = top = below = column = 0
    comma = ""
    print "{\n  \"uid\": " text($2) ",\n  \"title\": " text($3) ",\n  \"tags\": [\"braid\"],\n  \"schemaVersion\": 39," > dashboard
    print "  \"time\": {\"from\": \"now-3h\", \"to\": \"now\"},\n  \"refresh\": \"30s\",\n  \"templating\": {\"list\": [" > dashboard
    print "    {\"name\": \"source\", \"label\": \"Source\", \"type\": \"datasource\", \"query\": \"prometheus\"}," > dashboard
    print "    {\"name\": \"cluster\", \"label\": \"Cluster\", \"type\": \"query\", " source ", \"refresh\": 2," > dashboard
    print "     \"query\": " text("label_values(braid_placement_is_leader, job)") "}\n  ]}," > dashboard
    print "  \"links\": [{\"type\": \"dashboards\", \"title\": \"braid\", \"tooltip\": \"\", \"icon\": \"external link\", \"tags\": [\"braid\"]," > dashboard
    print "    \"includeVars\": true, \"keepTime\": true, \"asDropdown\": false, \"targetBlank\": false}]," > dashboard
    printf "  \"panels\": [" > dashboard
    next
}
$1 == "row" {
    fields(2)
    end_panel()
    next_row()
    place(24, 1)
    printf "%s\n    {\"type\": \"row\", \"id\": %d, \"title\": %s, %s, \"panels\": []}", comma, ++id, text($2), position > dashboard
    comma = ","
    next
}
$1 == "panel" {
    fields(3)
    end_panel()
    panel = $2
    place(8, 7)
    printf "%s\n    {\n      \"type\": \"timeseries\", \"id\": %d, \"title\": %s,\n      %s, %s,\n", comma, ++id, text($2), position, source > dashboard
    printf "      \"fieldConfig\": {\"defaults\": {\"unit\": %s, \"min\": 0}, \"overrides\": []},\n", text($3) > dashboard
    printf "      \"options\": {\"tooltip\": {\"mode\": \"multi\", \"sort\": \"desc\"}},\n      \"targets\": [" > dashboard
    comma = ","
    count = 0
    next
}
$1 == "line" {
    fields(3)
    if (panel == "") fail("a line without a panel")
    lines = lines (lines == "" ? "" : ",") "\n        {\"refId\": \"" sprintf("%c", 65 + count++) "\", \"legendFormat\": " text($2) ", \"expr\": " drawn($3) "}"
    next
}
$1 == "alert" {
    fields(4)
    alerts = alerts (alerts == "" ? "" : ", ") $2
    name = $2
    severity = $3
    time = $4
    next
}
$1 == "when" { fields(2); when = $2; next }
$1 == "says" {
    fields(2)
    if (name == "" || when == "") fail("an alert has the lines alert, when, says")
    print "  - alert: " name "\n    expr: " watched(when) "\n    for: " time "\n    labels: {severity: " severity "}" > rules
    print "    annotations:\n      summary: " text($2) "\n      runbook_url: docs/operations/alerts.md#" tolower(name) > rules
    name = when = ""
    next
}
{ fail("nobody knows what a " $1 " is") }
END { if (!failed) end_dashboard() }
' "$here/monitoring.txt"
