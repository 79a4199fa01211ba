name: Something is missing
description: A thing that gwm should do.
labels: [enhancement]
body:
  - type: textarea
    id: purpose
    attributes:
      label: What you want to achieve
      description: The task, not the solution.
    validations:
      required: true
  - type: textarea
    id: today
    attributes:
      label: How you do it today
  - type: textarea
    id: proposal
    attributes:
      label: How it could look
      description: A command, an option, a file; what it would answer.
