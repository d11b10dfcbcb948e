"""Names whose spelling needs joiners, direction marks, combining marks or unusual case rules."""

from typing import Final

WORLD_NAMES: Final = {
    "Persian": "علی\u200cرضا محمدی",  # noqa: RUF001 - the letters are Persian
    "Hebrew": "שרה\u200f כהן",
    "Hindi": "प्रिया शर्मा",
    "Malayalam": "മോഹന്\u200d",
    "Sinhala": "ශ්\u200dරියානි",
    "Thai": "สมศักดิ์\u200bใจดี",
    "Japanese": "山田\u3000太郎",
    "Turkish": "İpek Yıldız",
    "Greek": "ΝΙΚΟΣ",
    "Irish": "O\u2019Brien",
    "emoji": "👩\u200d💻 Ada",
    "flag": "Iain 🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",
}
