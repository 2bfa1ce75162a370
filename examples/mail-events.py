#!/usr/bin/env python3
"""An `on_event` command for onemac that mails failures and recoveries."""

import argparse
import json
import smtplib
import sys
from email.message import EmailMessage
from email.utils import formatdate, make_msgid

# These are mailed in addition to all events of the level `warning`.
RECOVERIES = {"host_alive", "service_well", "service_active", "server_well", "reached", "warning_over"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", help="the mail server, as HOST or HOST:PORT")
    parser.add_argument("sender")
    parser.add_argument("recipients", nargs="+")
    arguments = parser.parse_args()
    event = json.load(sys.stdin)
    if event["level"] != "warning" and event["kind"] not in RECOVERIES:
        return

    message = EmailMessage()
    summary = " ".join(event["text"].split())[:120]
    message["Subject"] = f"[onemac {event['cluster']}] {event['reporter']}: {summary}"
    message["From"] = arguments.sender
    message["To"] = ", ".join(arguments.recipients)
    message["Date"] = formatdate()
    message["Message-ID"] = make_msgid(domain=event["reporter"])
    message.set_content(f"{event['text']}\n\nReported by {event['reporter']} at {event['time']}.\n")
    try:
        # Naming this host avoids a DNS lookup, which may be what has just failed.
        with smtplib.SMTP(arguments.server, local_hostname=event["reporter"], timeout=5) as server:
            server.send_message(message)
    except OSError as error:
        sys.exit(f"cannot send mail through {arguments.server}: {error}")


if __name__ == "__main__":
    main()
