
UNITS = [
    ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40), ("PiB", 1 << 50), ("EiB", 1 << 60),
    ("kB", 1000), ("MB", 1000000), ("GB", 1000000000), ("TB", 1000000000000), ("PB", 1000000000000000),
    ("EB", 1000000000000000000), (" bytes", 1), ("B", 1), ("", 1),
]

# Converts a size string to MiB, rounded up. Returns None if it is invalid.
def mib(text):
    for suffix, factor in UNITS:
        if text.endswith(suffix):
            number = text[:len(text) - len(suffix)]
            if number.isdigit():
                return (int(number) * factor + (1 << 20) - 1) // (1 << 20)
    return None

# Converts limits.cpu to millicores. Returns None if it is not set.
def cpu_milli(text):
    if text == "":
        return None
    if text.isdigit():
        return int(text) * 1000
    if "=" in text:
        threads = 1
        for part in text.split(","):
            number = part.split("=")[-1].strip()
            if number.isdigit():
                threads = threads * int(number)
        return threads * 1000
    count = 0
    for part in text.split(","):
        ends = part.strip().split("-")
        if ends[0].isdigit() and ends[-1].isdigit():
            count = count + max(int(ends[-1]) - int(ends[0]) + 1, 0)
    return count * 1000

# Converts limits.cpu.allowance to millicores. It is either a time per period or a percentage of the instance's threads.
def allowance_milli(text, threads):
    if text.endswith("%") and text[:-1].isdigit():
        return (1000 if threads == None else threads) * int(text[:-1]) // 100
    parts = [part.strip() for part in text.split("/")]
    if len(parts) == 2 and parts[0].endswith("ms") and parts[1].endswith("ms"):
        time, period = parts[0][:-2].strip(), parts[1][:-2].strip()
        if time.isdigit() and period.isdigit() and int(period) > 0:
            return int(time) * 1000 // int(period)
    return None

# Returns an instance's commitment: memory in MiB, millicores, and the root disk's pool and size in MiB.
def committed(kind, config, devices, member_memory_mib):
    default = VIRTUAL_MACHINE if kind == "virtual-machine" else CONTAINER
    text = config.get("limits.memory", "")
    memory = None
    if text.endswith("%") and text[:-1].isdigit():
        memory = member_memory_mib * int(text[:-1]) // 100
    elif text != "":
        memory = mib(text)
    cpu = cpu_milli(config.get("limits.cpu", ""))
    allowed = allowance_milli(config.get("limits.cpu.allowance", ""), cpu)
    if allowed != None:
        cpu = allowed if cpu == None else min(cpu, allowed)
    pool, disk = "", 0
    for name in devices:
        device = devices[name]
        if device.get("type", "") == "disk" and device.get("path", "") == "/":
            pool = device.get("pool", "")
            size = device.get("size", "")
            if size == "" and kind == "virtual-machine":
                size = "10GiB"
            disk = mib(size) if size != "" else 0
    return (
        default[0] if memory == None else memory,
        default[1] if cpu == None else cpu,
        pool,
        0 if disk == None else disk,
    )

# Returns a member's memory in MiB, millicores, and pool sizes in MiB. A pool with size None is not tracked.
def capacity(name):
    if name in MEMBERS:
        return MEMBERS[name]
    resources = get_cluster_member_resources(name)
    state = get_cluster_member_state(name)
    pools = {}
    for pool in state.storage_pools:
        pools[pool] = None if pool in SHARED_POOLS else state.storage_pools[pool].space.total // (1 << 20)
    return (resources.memory.total // (1 << 20), resources.cpu.total * 1000, pools)

# Resolves a group setting to the first of `values` that any instance in the group sets, or to the default.
def group_setting(settings, key, values, default):
    for value in values:
        for config in settings:
            if config.get(key, "") == value:
                return value
    return default

def group_name(config):
    name = config.get("user.stead.group", "")
    return "" if len(name) > 63 else name

# Returns a member's failure domain. A member without a known domain forms its own.
def domain_of(name):
    return DOMAINS.get(name, "member " + name)

# Returns the number at the end of a name, or None.
def number(name):
    digits = ""
    for n in range(min(len(name), 9)):
        letter = name[len(name) - 1 - n]
        if not letter.isdigit():
            break
        digits = letter + digits
    return int(digits) if digits != "" else None

# Orders members so that consecutive ones are in different failure domains. Every instance in a group gets the same order.
def ring(names):
    count = {}
    places = []
    for name in sorted(names):
        domain = domain_of(name)
        count[domain] = count.get(domain, 0) + 1
        places.append((count[domain], domain, name))
    return [place[2] for place in sorted(places)]

# Returns the reason a member is not eligible for an instance, regardless of its load, or None.
def filter_reason(member, pools, roles, pool):
    for role in roles:
        if role not in member.roles:
            return "lacks the role " + role
    for role in member.roles:
        if role in AVOID_ROLES:
            return "has the role " + role + ", which is in the policy's avoid_roles"
    if member.server_name in DRAIN:
        return "is being drained"
    if pool != "" and pool not in pools:
        return "has no pool " + pool
    return None

# Describes the shortage of a resource, or returns None if the instance fits.
def shortage(what, unit, used, demand, usable):
    if demand == 0 or used + demand <= usable:
        return None
    return "%d %s of %s needed, %d free" % (demand, unit, what, max(usable - used, 0))

def level(weight, used, usable):
    if usable == 0:
        return 0
    return weight * (used * 1000000 // usable) // 100

def refuse(request, reasons):
    shown = "; ".join(reasons[:8])
    more = "; and %d more" % (len(reasons) - 8) if len(reasons) > 8 else ""
    fail("stead: no member for %s: %s%s" % (request.name, shown if shown != "" else "the server offers no candidates", more))

def instance_placement(request, candidate_members):
    config = request.config
    capacities = {}
    for member in candidate_members:
        capacities[member.server_name] = capacity(member.server_name)
    usage, peers, settings = collect_usage(request, group_name(config), capacities)

    mode = group_setting(settings + [config], "user.stead.group.mode", ["spread", "compact"], GROUP_MODE)
    strength = group_setting(settings + [config], "user.stead.group.strength", ["strict", "preferred"], GROUP_STRENGTH)
    domains = group_setting(settings + [config], "user.stead.group.domains", ["strict", "preferred"], GROUP_DOMAINS)
    grouped = group_name(config) != ""
    roles = [role.strip() for role in config.get("user.stead.roles", "").split(",") if role.strip() != ""]

    # Instances that are created concurrently are not listed yet, so each numbered instance of a strictly spread group
    # prefers a different member.
    own = None
    if grouped and mode == "spread" and strength == "strict" and number(request.name) != None:
        eligible = []
        for member in candidate_members:
            pools = capacities[member.server_name][2]
            pool = committed(request.type, config, request.devices, 0)[2]
            if filter_reason(member, pools, roles, pool) == None:
                eligible.append(member.server_name)
        if len(eligible) > 0:
            own = ring(eligible)[number(request.name) % len(eligible)]

    best = None
    reasons = []
    for member in candidate_members:
        name = member.server_name
        memory_mib, threads_milli, pools = capacities[name]
        memory, cpu, pool, disk = committed(request.type, config, request.devices, memory_mib)
        used = usage[name]
        usable_memory = memory_mib * OVERCOMMIT["memory"] // 100
        usable_cpu = threads_milli * OVERCOMMIT["cpu"] // 100

        reason = filter_reason(member, pools, roles, pool)
        if reason == None:
            reason = shortage("memory", "MiB", used["memory"], memory, usable_memory)
        if reason == None:
            reason = shortage("CPU", "millicores", used["cpu"], cpu, usable_cpu)
        usable_disk = None
        if reason == None and pool != "" and pools[pool] != None:
            usable_disk = pools[pool] * OVERCOMMIT["disk"] // 100
            reason = shortage("space in pool " + pool, "MiB", used["pools"].get(pool, 0), disk, usable_disk)
        there = peers.get(name, 0)
        near = 0
        for peer in peers:
            if domain_of(peer) == domain_of(name):
                near = near + peers[peer]
        if reason == None and grouped and mode == "spread" and domains == "strict" and near > 0:
            reason = "shares a failure domain with another instance of the group"
        if reason == None and grouped and strength == "strict":
            if mode == "spread" and there > 0:
                reason = "already has an instance of the strictly spread group"
            if mode == "compact" and len(peers) > (1 if there > 0 else 0):
                reason = "does not host the strictly compact group"
        if reason != None:
            reasons.append(name + ": " + reason)
            continue

        levels = [
            level(WEIGHT["memory"], used["memory"] + memory, usable_memory),
            level(WEIGHT["cpu"], used["cpu"] + cpu, usable_cpu),
        ]
        if usable_disk != None:
            levels.append(level(WEIGHT["disk"], used["pools"].get(pool, 0) + disk, usable_disk))
        pairs = (0, 0)
        if grouped:
            pairs = (near, there) if mode == "spread" else (0, -there)
        total = 0
        for each in levels:
            total = total + each
        score = (0 if name == own else 1, pairs, max(levels), total, name)
        if best == None or score < best:
            best = score

    if best == None:
        refuse(request, reasons)
    log_info("stead: ", request.name, " goes to ", best[4])
    set_target(best[4])
