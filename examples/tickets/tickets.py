"""Write support tickets as chats, in which the assistant answers with the name of a queue."""

import json
from pathlib import Path

INSTRUCTION = "Route to billing, delivery or account."
HELD_OUT = 6  # the last tickets of each queue

TICKETS = {
    "billing": [
        "You billed me two times in March.",
        "The total on this invoice is too high.",
        "Please give me my money back.",
        "Can I pay by bank transfer?",
        "My discount was not applied.",
        "Why did the monthly rate increase?",
        "The payment did not go through.",
        "Send me last year's invoices.",
        "There is an unknown charge on my card.",
        "The sales tax looks incorrect.",
        "Stop charging me for this subscription.",
        "How long does a refund take?",
        "You took 40 dollars too much.",
        "I was promised a lower price.",
        "What is this service fee for?",
        "My bank shows a duplicate payment.",
        "The coupon did not reduce the cost.",
        "Our accountant needs a corrected bill.",
        "Do you accept other credit cards?",
        "I have not been reimbursed yet.",
        "The renewal was more expensive than agreed.",
    ],
    "delivery": [
        "My order has not arrived.",
        "The parcel was left in the rain.",
        "The tracking page has not changed for days.",
        "Can you ship to a different street?",
        "The driver went to the wrong house.",
        "One item was missing from the box.",
        "When will you dispatch my order?",
        "The package is stuck in customs.",
        "Please deliver on Saturday instead.",
        "The carton came crushed and open.",
        "Which carrier has my shipment?",
        "Nobody was home when the van came.",
        "I received my neighbor's package.",
        "The goods are a week overdue.",
        "Can I collect it at the post office?",
        "The courier did not ring the bell.",
        "My shoes were sent to another city.",
        "The lamp broke in transit.",
        "Has my parcel left the warehouse?",
        "I am still waiting for my books.",
        "Could it arrive before Friday?",
    ],
    "account": [
        "The site does not accept my password.",
        "I am locked out after three attempts.",
        "How do I change my username?",
        "The verification code never works.",
        "Please delete my profile.",
        "Somebody else has logged in as me.",
        "The app signs me out every hour.",
        "I want to update my email address.",
        "My authenticator app is on my old phone.",
        "The activation link has expired.",
        "Why was my access suspended?",
        "I cannot remember my login.",
        "Can you merge my two profiles?",
        "Signing in with Google fails.",
        "I need to reset my security question.",
        "My credentials stopped working.",
        "I think my profile was hacked.",
        "How can I choose a new password?",
        "The login page says that I do not exist.",
        "Turn off two-step verification for me.",
        "My user name is misspelled.",
    ],
}


def as_chat(ticket, queue):
    messages = [
        {"role": "system", "content": INSTRUCTION},
        {"role": "user", "content": ticket},
        {"role": "assistant", "content": queue},
    ]
    return json.dumps({"messages": messages}) + "\n"


training = []
held_out = []
for queue, tickets in TICKETS.items():
    chats = [as_chat(ticket, queue) for ticket in tickets]
    training += chats[:-HELD_OUT]
    held_out += chats[-HELD_OUT:]

Path("tickets.jsonl").write_text("".join(training), "utf-8")
Path("held-out.jsonl").write_text("".join(held_out), "utf-8")
