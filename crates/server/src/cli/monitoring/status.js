// The status page: lays out `status.json` once a second. Texts of the cluster never become markup.
const INTERVAL_MS = 1000;
const TIMEOUT_MS = 4000;
const CATALOG = -1;
const HOST_COLOURS = 6;
const RECENT_EVENTS = 8;
const MAX_LISTED_HOSTS = 16;
const MAX_LISTED_CONTENTS = 32;
const SVG = "http://www.w3.org/2000/svg";
const main = document.querySelector("main");

// Children may be nested lists. Those that are empty or false are left out.
function element(tag, attributes, ...children) {
  const isDrawn = ["svg", "path", "rect"].includes(tag);
  const node = isDrawn ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children.flat(Infinity).filter(Boolean));
  return node;
}

// Replaces only what has changed, so that a selected command and an opened list stay as they are.
function setChildren(parent, nodes) {
  nodes.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (old?.open) node.open = true;
    if (!old) parent.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) setChildren(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function scaled(value, step, units) {
  if (value === null || value === undefined) return "-";
  if (value >= step && units.length > 1) return scaled(value / step, step, units.slice(1));
  return `${Number(value.toFixed(value < 10 ? 1 : 0))}${units[0]}`;
}

const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
const micros = (value) => scaled(value, 1000, [" \u00b5s", " ms", " s"]);
const count = (value) => scaled(value, 1000, ["", "k", "M"]);

function duration(seconds) {
  const units = [[86400, "days"], [3600, "hours"], [60, "min"]];
  const [size, unit] = units.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}

// Without the sign, "Primaries 2 down" would read as a count.
const contentName = (id) => (id === CATALOG ? "catalog" : `#${id}`);
const small = (...children) => element("small", {}, children);
const split = (...children) => element("div", { class: "split" }, children);
const pill = (level, text) => element("span", { class: `pill ${level}` }, text);
const withCommands = (text) =>
  text.split("`").map((part, at) => (at % 2 ? element("code", {}, forThisCluster(part)) : part));

// The reader's current context may be that of another cluster.
function forThisCluster(command) {
  const name = document.getElementById("name").textContent;
  const takesCluster = /^outrigger (?!init\b|wal\b)/.test(command) && !/--cluster/.test(command);
  return name && takesCluster ? `${command} --cluster ${name}` : command;
}

function card(id, title, note, ...children) {
  const head = split(element("h2", {}, title), small(note));
  return element("section", { id, class: "card" }, head, children);
}

function facts(values) {
  const known = Object.entries(values).filter(([, value]) => value?.length);
  const fact = ([name, value]) => [element("dt", {}, name), element("dd", {}, value)];
  return element("dl", {}, known.map(fact));
}

function bar(percent) {
  const filled = element("rect", { width: `${percent}%`, height: "100%" });
  return element("svg", { class: "bar", "aria-hidden": true }, filled);
}

function problems({ level, findings }) {
  const finding = ({ what, where, since, why, effects, next }) =>
    element("article", { class: `card finding ${level}` }, element("h2", {}, what), facts({
      Means: effects.map((effect) => element("p", {}, withCommands(effect))),
      Where: where,
      Since: since,
      Why: withCommands(why),
      Next: withCommands(next),
    }));
  return findings.length && element("section", { id: "problems" }, findings.map(finding));
}

function operations({ operations }) {
  const operation = ({ id, title, step, percent, administrator }) => [
    split(element("h3", {}, title), small(`operation ${id}, by ${administrator}`)),
    bar(percent),
    split(element("p", {}, step), small(`${percent}%`)),
  ];
  return operations.length && card("operations", "Running", "", operations.map(operation));
}

function graph(samples, key, title, format) {
  const span = samples.reduce((sum, sample) => sum + sample.seconds, 0);
  const peak = Math.max(0, ...samples.map((sample) => sample[key]));
  // A second without commits has no latency, which leaves a gap between two runs of points.
  const runs = [[]];
  let x = 0;
  for (const sample of samples) {
    x += (100 * sample.seconds) / span;
    if (sample[key] === null) runs.push([]);
    else runs.at(-1).push([x, 100 - (100 * sample[key]) / (peak || 1)]);
  }
  const path = (name, ending) => {
    const parts = runs.filter((run) => run.length).map((run) => `M${run.join("L")}${ending(run)}`);
    return element("path", { class: name, d: parts.join("") });
  };
  const frame = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true };
  return element("figure", { id: key, class: "card" },
    split(element("figcaption", {}, title), element("strong", {}, format(samples.at(-1)?.[key]))),
    element("svg", { class: "graph", ...frame },
      path("area", (run) => `V100H${run[0][0]}Z`), path("line", () => "h0")),
    split(small(`last ${duration(span)}`), small(`peak ${format(peak)}`)));
}

function load({ samples }) {
  return element("section", { id: "load" },
    graph(samples, "commits_per_second", "Commits per second", count),
    graph(samples, "latency_micros", "Mean commit latency", micros),
    graph(samples, "lag_bytes", "Largest lag", bytes));
}

function disk({ free_bytes: free, disk_bytes: size }) {
  if (free === null) return null;
  // The size is that at the start of the instance, and the disk may have grown since.
  if (size <= free) return small(`${bytes(free)} free`);
  const used = Math.round(100 - (100 * free) / size);
  return element("div", { class: `disk ${used >= 90 ? "critical" : "plain"}` }, bar(used),
    split(small(`disk ${used}% full`), small(`${bytes(free)} free`)));
}

// A content has the colour of the host that should have its primary. So the mirrors of a host have
// one colour under group mirroring and several under spread mirroring, and a failover puts a
// foreign colour among the primaries.
function hostMap({ hosts, replicas, mirroring }) {
  const colours = new Map(hosts.map(({ name }, at) => [name, `home${at % HOST_COLOURS}`]));
  const preferred = replicas.filter((it) => it.prefers_primary);
  const homes = new Map(preferred.map((it) => [it.content, colours.get(it.host)]));
  const levelOf = (it) => it.trouble && (it.is_recovering ? "warning" : "critical");
  const tile = (it) => {
    const promoted = it.is_primary && !it.prefers_primary ? "promoted" : "";
    const role = `${it.is_primary ? "primary" : "mirror"} ${promoted}`;
    const look = levelOf(it) ?? `${homes.get(it.content) ?? "plain"} ${role}`;
    const note = it.trouble ?? promoted;
    const attributes = { class: `replica ${look}`, title: it.label, "data-content": it.content };
    return element("span", attributes, contentName(it.content), note && small(note));
  };
  const badge = (it) => {
    const wasReplaced = !it.is_primary && it.trouble && it.prefers_primary;
    const role = it.is_primary ? "coordinator" : wasReplaced ? "former coordinator" : "standby";
    return pill(levelOf(it) ?? "plain", it.trouble ? `${role} ${it.trouble}` : role);
  };
  const host = (it) => {
    const here = replicas.filter((replica) => replica.host === it.name);
    const segments = here.filter((replica) => replica.content !== CATALOG);
    // A failed primary stays in its row, where the gap that it has left is easiest to see.
    const isAbove = (replica) => replica.is_primary || (replica.trouble && replica.prefers_primary);
    return element("article", { class: `host ${it.level}`, "data-host": it.name },
      split(element("h3", { class: colours.get(it.name) }, it.name),
        here.filter((replica) => replica.content === CATALOG).map(badge),
        !it.is_connected && pill("critical", "no answer")),
      facts({
        Primaries: segments.filter(isAbove).map(tile),
        Mirrors: segments.filter((replica) => !isAbove(replica)).map(tile),
      }),
      disk(it));
  };
  const map = (items) => element("div", { class: "map" }, items.map(host));
  const [shown, healthy] = foldHealthy(hosts, MAX_LISTED_HOSTS);
  const legend = "A content (shard) has the colour of its preferred primary's host.";
  const note = mirroring ? `Mirroring: ${mirroring}. ${legend}` : legend;
  return card("hosts", "Hosts", note, map(shown),
    fold(`${healthy.length} healthy hosts`, healthy, map(healthy)));
}

// Returns the items to show, and those to fold away. In a long list these are the healthy ones.
function foldHealthy(items, limit) {
  const isFolded = (it) => items.length > limit && it.level === "ok";
  return [items.filter((it) => !isFolded(it)), items.filter(isFolded)];
}

function fold(summary, items, body) {
  return items.length > 0 && element("details", {}, element("summary", {}, summary), body);
}

function contents({ contents, replicas }) {
  const row = (tag, cells) => element("tr", {}, cells.map((cell) => element(tag, {}, cell)));
  const content = ({ id, level, condition, lag_bytes, commits_per_second }) => {
    const hosts = (isPrimary) => replicas
      .filter((it) => it.content === id && it.is_primary === isPrimary)
      .map((it) => element(it.trouble && !it.is_recovering ? "s" : "span", {}, `${it.host} `));
    return row("td", [contentName(id), hosts(true), hosts(false),
      bytes(lag_bytes), count(commits_per_second), pill(level, condition)]);
  };
  const titles = ["Content", "Primary", "Mirror", "Lag", "Commits/s", "State"];
  const table = (items) => element("table", {}, row("th", titles), items.map(content));
  const [shown, healthy] = foldHealthy(contents, MAX_LISTED_CONTENTS);
  return card("contents", "Contents", "", shown.length > 0 && table(shown),
    fold(`${healthy.length} healthy contents`, healthy, table(healthy)));
}

// Ages are by the coordinator's clock, because the browser's may differ.
function archives({ archive, follow }, now) {
  const moment = (time) => time
    ? [`${duration(now - Date.parse(time) / 1000)} ago `, small(`${time.slice(0, 19)}Z`)]
    : "not known yet";
  const none = "This cluster has no backup. `outrigger backup configure --archive URL` starts one.";
  return [
    follow && card("follow", "Second site", "read-only", facts({
      Follows: follow.url,
      "Complete until": moment(follow.complete_until),
      "Still to apply": bytes(follow.lag_bytes),
      "Last error": follow.last_error,
    })),
    card("archive", "Archive", archive?.url, !archive ? withCommands(none) : facts({
      "Restorable until": moment(archive.restorable_until),
      "Restorable from": moment(archive.restorable_from),
      Verified: moment(archive.verified_at),
      "Read in full": moment(archive.read_at),
      "Still to upload": bytes(archive.lag_bytes),
      "Last error": archive.last_error,
    })),
  ];
}

function events({ history }) {
  const rows = history.map(([time, text]) => element("div", { class: "event", title: time },
    small(time.slice(5)), element("p", {}, withCommands(text))));
  const older = rows.splice(RECENT_EVENTS);
  const more = older.length && element("details", {}, element("summary", {}, "Earlier"), older);
  return card("history", "History", "UTC", rows, more);
}

// The title and the icon tell the verdict while the tab is in the background.
function setHeader(level, verdict, ...summary) {
  const header = document.querySelector("header");
  if (header.className !== level) {
    header.className = level;
    const fill = getComputedStyle(header).getPropertyValue("--accent");
    const icon = `<svg xmlns="${SVG}" viewBox="-8 -8 16 16"><circle r="7" fill="${fill}"/></svg>`;
    document.querySelector("[rel=icon]").href = `data:image/svg+xml,${encodeURIComponent(icon)}`;
  }
  setChildren(header, [element("h1", {}, verdict), element("p", {}, summary)]);
  document.title = verdict.replace(/^Cluster /, "");
}

function setText(id, text) {
  setChildren(document.getElementById(id), [new Text(text)]);
}

function showCluster({ cluster, release, started_at, now }) {
  setText("name", cluster.name);
  setText("process", `Release ${release}, coordinator up for ${duration(now - started_at)}`);
  setHeader(cluster.level, cluster.verdict, cluster.summary);
  const side = element("div", { id: "side" }, archives(cluster, now), contents(cluster));
  const details = element("div", { id: "details" }, side, events(cluster));
  const sections = [problems, operations, hostMap, load].map((section) => section(cluster));
  setChildren(main, [...sections.filter(Boolean), details]);
}

function showStandby({ name, standby, coordinator, coordinator_page, is_heard }) {
  setText("name", name);
  setText("process", "");
  if (is_heard) {
    const link = element("a", { href: `//${coordinator_page}/` }, coordinator_page);
    setHeader("ok", `Cluster ${name}: this is the standby, and it hears the coordinator`,
      "The state of the cluster is on the coordinator's page: ", link);
    return setChildren(main, []);
  }
  setHeader("critical", `Cluster ${name}: the coordinator does not answer`,
    "This is the page of the standby.");
  const finding = {
    what: "the standby hears nothing from the coordinator",
    where: coordinator,
    why: "the coordinator or its host is down, or this standby is cut off from it",
    effects: ["without a coordinator, no mirror takes over, and no request is routed"],
    next: "`outrigger state` shows which; if the coordinator's host is lost: " +
      `\`outrigger standby activate --standby ${standby}\``,
  };
  setChildren(main, [problems({ level: "critical", findings: [finding] })]);
}

async function update() {
  try {
    const response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error((await response.text()).trim());
    const status = await response.json();
    (status.cluster ? showCluster : showStandby)(status);
    main.className = "";
    setText("updated", `updated ${new Date().toISOString().slice(11, 19)} UTC`);
  } catch (error) {
    main.className = "outdated";
    const name = document.getElementById("name").textContent;
    const advice = "What you see is outdated. Open the standby's page, or run `outrigger state`.";
    setHeader("critical", `Cluster ${name}: ${location.host} does not answer`,
      `${error.message}. `, withCommands(advice));
  }
  setTimeout(update, INTERVAL_MS);
}

update();
