"""Cost of inference on another member, and throughput of three members. Each mock engine has two slots and emits a token every 10 ms."""

from harness import MARK, MockModel, Node, alternate, load, option_parser, print_comparison, print_header

SLOTS = 2
SETTINGS = f'gossip = {{ host = "127.0.0.1", port = 0, parallel = {SLOTS}, member_requests_per_minute = 0, member_tokens_per_day = 0 }}\n'
BODY = {"model": "m", "stream": True, "messages": [{"role": "user", "content": f"What does supervisor {MARK} do?"}]}


def latency(node):
    events = node.stream("/v1/chat/completions", BODY)
    times = [seconds for seconds, event in events if any(it["delta"].get("content") for it in event["choices"])]
    return {"time to first token in ms": times[0] * 1000, "tokens per second": (len(times) - 1) / (times[-1] - times[0])}


def throughput(member_count):
    """Waits for the members, and then keeps all of their slots busy."""
    gateway.wait_for_members(member_count)
    clients = SLOTS * member_count
    latencies = load(gateway, BODY, clients, options.seconds)
    return {"requests per second": [1000 * clients * len(latencies) / sum(latencies)]}


options = option_parser(rounds=15, seconds=15.0).parse_args()
gateway = Node(SETTINGS).start()
members = [Node(SETTINGS + MockModel(token_seconds=0.01).settings(SLOTS)).start() for _ in range(3)]
gateway.add_members(members[:1])
one = throughput(1)
print_header("", "result", "baseline", "ratio (range)")
print_comparison(*alternate(latency, [gateway, members[0]], options.rounds), "{}, through a node and direct")
gateway.add_members(members[1:])
print_comparison(throughput(3), one, "{}, three members and one")
